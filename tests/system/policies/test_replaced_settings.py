"""A policy that a call names keeps the settings that it has too, and the call says which of its own it drops."""

import pytest

import sim
from tests.system.tiny import write_experiment

LIMIT = {"heterogeneous_rollout.scheduling.max_queue_length": 640}


@pytest.mark.parametrize(
    ("policy", "is_dropped"),
    [
        ("srpt", True),
        (("srpt", {"max_queue_length": 640}), False),
        ("least_connections", False),
        (None, False),
    ],
)
def test_a_setting_that_the_policy_argument_drops_is_named(tmp_path, capsys, policy, is_dropped):
    sim.check(write_experiment(tmp_path), policy, set=LIMIT)
    said = "max_queue_length has no effect, since policy= replaces that block; give it with the policy"
    assert (said in capsys.readouterr().err) == is_dropped

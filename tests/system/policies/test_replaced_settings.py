"""A policy that a call names keeps the settings that it has too, and the call refuses to drop one of its own."""

import pytest

import sim
from libra.core.errors import UserError
from tests.system.tiny import write_experiment

LIMIT = {"heterogeneous_rollout.scheduling.max_queue_length": 640}


@pytest.mark.parametrize("policy", [("srpt", {"max_queue_length": 640}), "least_connections", None])
def test_a_setting_that_the_policy_argument_keeps_takes_effect(tmp_path, policy):
    values = sim.check(write_experiment(tmp_path), policy, set=LIMIT).values["value"]
    assert {key: values[key] for key in LIMIT} == LIMIT


def test_a_setting_that_the_policy_argument_drops_is_refused(tmp_path):
    said = (
        "max_queue_length: would have no effect, since policy= replaces that block; give it with the policy"
    )
    with pytest.raises(UserError, match=said):
        sim.check(write_experiment(tmp_path), "srpt", set=LIMIT)

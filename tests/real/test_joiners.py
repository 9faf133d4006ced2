"""Joiners on real Megatron ranks. Whatever happens to them, the weights are those of a trainer of fixed size.

The reference is the one that `test_layouts.py` holds fixed layouts to, with the same tolerance: after four steps in
float32, weights differ by less than 1e-7 on average and 5e-5 at most.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from executor.testing.tiny_model import make_tiny_model
from executor.trainer.batch import StepResult
from tests.real.test_layouts import found_in, reference
from tests.support.joiners import SCENARIOS, TWO_LOANS
from tests.support.plain_grpo import assert_close_weights, assert_same_figures, make_routed_models

pytestmark = [pytest.mark.real, pytest.mark.timeout(900), pytest.mark.filterwarnings("default")]


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """Gives the folder of a scenario."""
    root = tmp_path_factory.mktemp("joiners")
    make_tiny_model(root / "untied", seed=1)
    make_tiny_model(root / "tied", seed=2, tied=True)
    make_tiny_model(root / "moe", seed=3, num_experts=4)
    make_routed_models(root)
    env = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, "-m", "tests.support.joiners", root]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], env=env, capture_output=True, text=True)

    def folder_of(name):
        assert (root / name / "found.pt").exists(), done.stdout + done.stderr[-6000:]
        return root / name

    return folder_of


def column(found, name):
    return [result[name] for result in found["results"]]


@pytest.mark.parametrize("name", SCENARIOS)
def test_metrics_and_weights_equal_those_of_a_fixed_trainer(run, name):
    root, (model, config, *_) = run(name).parent, SCENARIOS[name]
    found, (plain, _) = found_in(root, name), reference(root / model, config.grpo)
    for result, wanted in zip(found["results"], plain.figures, strict=True):
        assert_same_figures(StepResult(**result), wanted)
    assert_close_weights(found["weights"], plain.weights(), tied=model == "tied")
    assert found["status"]["active"] == []


@pytest.mark.parametrize("name", [name for name, each in SCENARIOS.items() if each.script == TWO_LOANS])
def test_a_joiner_trains_twice_and_holds_no_tensor_in_between(run, name):
    found = found_in(run(name).parent, name)
    assert column(found, "num_joiners") == [0, 1, 0, 1]
    assert (found["refusals"], found["status"]["epoch"]) == ([], 4)
    for number in (10, 20):
        training, resting = json.loads((run(name) / f"rested-{number}").read_text())
        assert training > resting == 0


def test_a_joiner_replays_the_routes_of_streamed_groups(run):
    found = found_in(run("replay-streamed").parent, "replay-streamed")
    assert (column(found, "num_joiners"), column(found, "num_streamed")) == ([1] * 4, [4, 0, 4, 0])
    assert min(column(found, "replayed_fraction")) > 0.6


LOSSES = {
    "killed-in-transfer": (11, 1, ""),
    "old-epoch": (10, 1, "of membership epoch 0, not"),
    "frozen": (11, 1, "Timed out"),
    "killed-in-logprobs": (10, 1, ""),
    "killed-in-weights": (10, 0, ""),
}


@pytest.mark.parametrize("name", LOSSES)
def test_a_lost_joiner_is_dropped_whole_and_the_other_trains_on(run, name):
    found, (number, repeated, why) = found_in(run(name).parent, name), LOSSES[name]
    assert column(found, "num_joiners") == [2, 1, 1, 1]
    assert column(found, "num_repeated_passes") == [0, repeated, 0, 0]
    ((lost, said),) = found["lost"]
    assert lost == number
    assert why in said


REFUSALS = {
    "cut-short": ("joiner 10 did not join", "the snapshot was cut short"),
    "damaged": ("joiner 10 did not join", "the snapshot does not match its checksum"),
    "killed-in-zero-sync": ("joiner 11 did not join", ""),
    "misses-the-barrier": ("joiner 10 did not join: Timed out", ""),
    "cancelled": ("joiner 10 is not invited", ""),
}


@pytest.mark.parametrize("name", REFUSALS)
def test_a_join_that_fails_leaves_no_member(run, name):
    found, (core_says, joiner_says) = found_in(run(name).parent, name), REFUSALS[name]
    assert column(found, "num_joiners") == [0] * 4
    assert found["status"]["epoch"] == 0
    assert core_says in found["refusals"][0]
    if joiner_says:
        assert joiner_says in (run(name) / "failed-0").read_text()


def test_a_late_invitation_is_rejected(run):
    refusals = found_in(run("cancelled").parent, "cancelled")["refusals"]
    assert refusals[1] == "trainer: joiner 10 belongs to an earlier membership"


def test_accumulated_gradients_are_computed_again_after_a_joiner_is_lost(run):
    found = found_in(run("streamed").parent, "streamed")
    assert column(found, "num_streamed") == [4, 0, 0, 4]
    assert column(found, "num_joiners") == [2, 1, 0, 0]

"""The guide's examples that train, as written, on real vLLM and Megatron."""

import ast

import pytest

import executor
from tools._examples import follow, section

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]


def test_the_tutorials_router_runs_on_real_engines_and_calibrates(tmp_path):
    printed = follow([each for step in "236" for each in section("docs/start.md", f"{step}.")], tmp_path)
    assert "all actions equal" in printed
    real = executor.reopen(tmp_path / "runs/real")
    assert real.summary["num_train_steps"] == 6
    submitted = real.record.actions.query("type == 'SubmitTurn'")
    assert (set(submitted.reason), set(submitted.replica_id)) == ({"fewest requests"}, {0, 1})
    assert len(submitted) > 6 * 16
    before, after = (line.split()[3:5] for line in printed.splitlines() if line.startswith("step time [s]"))
    assert (before[0] != after[0], before[1] == after[1]) == (True, True)


@pytest.mark.soak  # test_calibrate_real_run.py makes the same call on a tiny model
def test_the_training_chapters_reward_rises(tmp_path):
    printed = follow(section("docs/how-to/training.md"), tmp_path)
    (line,) = (each for each in printed.splitlines() if each.startswith("[") and each.endswith("final"))
    rewards = ast.literal_eval(line.rpartition(" ")[0])
    assert rewards[-1] > rewards[0] + 0.3

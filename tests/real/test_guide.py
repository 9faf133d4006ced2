"""The guide's examples that train, as written, on real vLLM and Megatron."""

import ast
import re

import pytest
import yaml

import executor
from tools.examples import follow, section

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]


def test_the_tutorials_agent_trains_under_its_policies_and_calibrates(tmp_path):
    printed = follow([*section("docs/start.md", "1."), *section("docs/start.md", "5.")], tmp_path)
    assert not re.findall(r"(?m)^warning:.*|.*; (?:raise|export) .*", printed)
    assert executor.reopen(tmp_path / "runs/cpu").summary["num_train_steps"] == 4
    follow(section("docs/evidence.md", "Calibrate"), tmp_path)
    assert "cost" in yaml.safe_load((tmp_path / "costs.yaml").read_text())

    classes = [section("docs/policies.md", heading)[0] for heading in ("A router", "An admission policy")]
    printed = follow([*classes, *section("docs/policies.md", "Run it")], tmp_path)
    assert "all actions equal" in printed
    actions = executor.reopen(tmp_path / "runs/policies").record.actions
    submitted = actions.query("type == 'SubmitTurn'")
    assert (set(submitted.policy), set(submitted.replica_id)) == ({"Sticky"}, {0, 1})
    assert set(actions.query("type == 'StartTrajectory'").policy) == {"FillSlots"}


def test_the_training_chapters_reward_rises(tmp_path):
    printed = follow(section("docs/how-to/training.md"), tmp_path)
    (line,) = (each for each in printed.splitlines() if each.startswith("[") and each.endswith("final"))
    rewards = ast.literal_eval(line.rpartition(" ")[0])
    assert rewards[-1] > rewards[0] + 0.3

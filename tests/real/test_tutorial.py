"""Steps 3 to 6 of docs/tutorial.md as written, on real vLLM and Megatron. CI itself runs the install of step 1."""

import pytest

from libra.core.actions import SubmitTurn
from libra.record.reader import Run
from sim.runner.attempts import last_attempt
from tests.support.tutorial import follow

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]


@pytest.mark.soak  # test_cmlfq.py routes and replays on real engines
def test_a_trace_and_a_router_go_from_simulation_to_training_and_back(tmp_path):
    follow(3, tmp_path)
    follow(4, tmp_path)
    cells = tmp_path / "runs/choices/cells"
    predicted_s = {
        (bound, router): Run.open(cells / f"max_head_offpolicyness={bound},router={router},seed=0").summary[
            "makespan_s"
        ]
        for bound in (0, 1)
        for router in ("default", "mine")
    }
    assert predicted_s[1, "mine"] < 0.9 * predicted_s[0, "mine"]
    assert predicted_s[1, "mine"] == pytest.approx(predicted_s[1, "default"], rel=0.01)

    follow(5, tmp_path)
    real = Run.open(last_attempt(tmp_path / "runs/real"))
    assert real.summary["num_train_steps"] == 6
    assert (tmp_path / "runs/real/final/config.json").exists()
    turns = [action for step in real.steps() for action in step.actions if isinstance(action, SubmitTurn)]
    assert {turn.reason for turn in turns} == {"its prompt's replica"}
    assert {turn.replica_id for turn in turns} == {0, 1}

    printed = follow(6, tmp_path)
    assert "all actions equal" in printed["libra replay runs/real"]
    assert "not calibrated" not in printed["libra compare runs/calibrated runs/real"]
    assert Run.open(tmp_path / "runs/recorded").summary["num_train_steps"] == 6
    calibrated = Run.open(tmp_path / "runs/calibrated")
    assert calibrated.summary["num_train_steps"] == 6
    assert "time_factor" in (tmp_path / "job.yaml").read_text()
    assert calibrated.summary["makespan_s"] != predicted_s[1, "default"]

"""Whole runs of the executor that learn: evidence is written by default, over attempts, and given to later runs."""

import json
import shutil

import pytest

from executor.config import resolve_for_executor
from executor.startup.plan import make_plan
from libra.core.actions import SubmitTurn
from libra.core.errors import UserError
from libra.core.ids import EndReason
from libra.record.reader import Run
from libra.record.trajectory_history import GIVEN_FILE, read_given, read_history
from libra.system.locks import take_lock
from sim.validation.replay import replay
from tests.support.fake_run import FakeTrainer, document, plan_of, run_fake

TALK = "workload.environment={kind: 'tests.support.talk:Talk', num_turns: 3, tools: [ok, bad]}"
BUCKETS = "[{name: short, tp: [1], max_tokens: 10}, {name: long, tp: [1], max_tokens: 90}]"
CMLFQ = (
    TALK,
    f"heterogeneous_rollout.scheduling={{scheduler_type: cmlfq, cmlfq_buckets: {BUCKETS}, cmlfq_min_support: 1}}",
    "heterogeneous_rollout.scheduling.cmlfq_predict_start=true",
)


def turns_of(run) -> list[SubmitTurn]:
    steps = Run.open(run.outcome.attempt).steps()
    return [action for step in steps for action in step.actions if type(action) is SubmitTurn]


def test_evidence_is_written_by_default_and_decisions_replay(tmp_path):
    run = run_fake(tmp_path, *CMLFQ)
    assert (run.outcome.reason, run.outcome.error) == (EndReason.STEPS_DONE, None)
    evidence = read_history(run.root / "evidence" / "cmlfq_tree")
    assert len(evidence) >= 24
    assert {len(trajectory.returns) for trajectory in evidence} == {2}
    assert {r.status for trajectory in evidence for r in trajectory.returns} == {"success", "failure"}
    assert replay(run.outcome.attempt).difference == ""
    assert not (run.outcome.attempt / GIVEN_FILE).exists()
    assert "no match" in turns_of(run)[0].reason


def test_a_second_run_is_warm_started_and_replays_without_the_first(tmp_path):
    first = run_fake(tmp_path, *CMLFQ)
    path = first.root / "evidence" / "cmlfq_tree.json"
    second = run_fake(
        tmp_path, *CMLFQ, f"heterogeneous_rollout.scheduling.cmlfq_warm_start_tree={path}", out="second"
    )
    assert "agree" in turns_of(second)[0].reason
    attempt = second.outcome.attempt
    assert read_given(attempt) == read_history(path)
    assert GIVEN_FILE in json.loads((attempt / "manifest.json").read_text())["files"]
    shutil.rmtree(first.root)
    assert replay(attempt).difference == ""
    assert replay(attempt).num_events > 0


def test_the_next_attempt_goes_on_with_the_evidence_of_the_one_before(tmp_path):
    first = run_fake(tmp_path, *CMLFQ, trainer=FakeTrainer(fail_at=3))
    assert first.outcome.reason is EndReason.FAILED
    before = read_history(first.root / "evidence" / "cmlfq_tree")
    assert before
    second = run_fake(tmp_path, *CMLFQ)
    assert second.outcome.reason is EndReason.STEPS_DONE
    assert read_given(second.outcome.attempt) == before
    assert len(read_history(first.root / "evidence" / "cmlfq_tree")) > len(before)
    assert replay(second.outcome.attempt).difference == ""


def test_fresh_forgets_the_evidence(tmp_path):
    run_fake(tmp_path, *CMLFQ)
    again = run_fake(tmp_path, *CMLFQ, fresh=True)
    assert not (again.outcome.attempt / GIVEN_FILE).exists()


def test_a_router_that_asks_for_none_writes_none(tmp_path):
    run = run_fake(tmp_path)
    assert not (run.root / "evidence").exists()


def test_damaged_evidence_is_kept_aside_said_and_noted(tmp_path):
    shared = tmp_path / "shared" / "tree"
    shared.parent.mkdir()
    shared.with_suffix(".json").write_text("garbage")
    run = run_fake(tmp_path, *CMLFQ, f"heterogeneous_rollout.scheduling.cmlfq_tree_path={shared}")
    line, _final_model, final_check = run.said
    assert final_check.startswith("the final model has")
    assert "kept as tree.json.aside_1, and the run starts without it" in line
    assert json.loads((run.outcome.attempt / "manifest.json").read_text())["notes"] == [
        "it is a stand-in",
        line,
    ]
    assert len(read_history(shared)) >= 24


def test_two_runs_do_not_write_to_one_tree_at_a_time(tmp_path):
    shared = tmp_path / "shared" / "tree"
    shared.parent.mkdir()
    lock = take_lock(shared.with_name("tree.rank_0.lock"))
    with pytest.raises(UserError, match="another run is writing there"):
        run_fake(tmp_path, *CMLFQ, f"heterogeneous_rollout.scheduling.cmlfq_tree_path={shared}")
    lock.let_go()


def test_evidence_that_is_not_there_is_refused_by_the_plan(tmp_path):
    plan_of(tmp_path, *CMLFQ)
    missing = "heterogeneous_rollout.scheduling.cmlfq_warm_start_tree=nowhere.json"
    with pytest.raises(UserError, match=r"nowhere\.json: contains no trajectory history"):
        make_plan(resolve_for_executor(document(tmp_path, *CMLFQ, missing)))

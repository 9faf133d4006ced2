"""`cmlfq` on real engines of two TP degrees: it learns, moves trajectories, replays, and starts warm next time."""

import json
from collections import Counter

import pytest

from libra.core import events as ev
from libra.core.actions import SubmitTurn
from libra.record.reader import Run
from libra.record.trajectory_history import GIVEN_FILE, read_given, read_history
from tests.real.test_run import Command, assert_replays, attempts_of, events_of, model, steps_of

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]

__all__ = ["model"]

EXPERIMENT = "executor_cmlfq_cpu.yaml"
WARM = "heterogeneous_rollout.scheduling.cmlfq_warm_start_tree"


def turns_of(attempt) -> list[SubmitTurn]:
    return [a for step in Run.open(attempt).steps() for a in step.actions if type(a) is SubmitTurn]


@pytest.fixture(scope="module")
def first(tmp_path_factory, model):
    first = Command(EXPERIMENT, model, tmp_path_factory.mktemp("cmlfq") / "first")
    assert first.end() == 0, first.text()
    first.assert_gone()
    return first


def test_it_learns_moves_and_replays(first):
    (attempt,) = attempts_of(first.out)
    assert_replays(attempt)
    assert [row["version"] for row in steps_of(first.out)] == [1, 2, 3, 4]
    turns = turns_of(attempt)
    words = Counter(" ".join(turn.reason.split()[:3]).rstrip("0123456789/") for turn in turns)
    print(f"\nreasons of {len(turns)} turns: {dict(words)}")
    assert turns[0].reason == "short: start"
    assert {turn.replica_id for turn in turns} == {0, 1}
    assert {turn.priority for turn in turns} == {0, 1}
    moved = {(turn.trajectory_id, turn.replica_id) for turn in turns if "agree" in turn.reason}
    both = Counter(trajectory for trajectory, _ in moved)
    print(f"trajectories that were on both replicas by agreement: {sum(n == 2 for n in both.values())}")
    assert max(both.values()) == 2

    finished = events_of(attempt, ev.TrajectoryFinished)
    tree = first.out / "evidence" / "cmlfq_tree"
    evidence = read_history(tree)
    assert len(evidence) == len(finished)
    tools = events_of(attempt, ev.ToolReturned)
    assert sum(len(trajectory.returns) for trajectory in evidence) <= len(tools)
    assert {r.tool for t in evidence for r in t.returns} == {"calculator"}
    assert all(t.returns[-1].output_tokens <= t.output_tokens <= 12 for t in evidence if t.returns)
    assert not (attempt / GIVEN_FILE).exists()


def test_the_next_run_starts_warm(tmp_path, model, first):
    tree = first.out / "evidence" / "cmlfq_tree"
    evidence = read_history(tree)
    predicts = "heterogeneous_rollout.scheduling.cmlfq_predict_start=true"
    second = Command(EXPERIMENT, model, tmp_path / "second", f"{WARM}={tree}.json", predicts, "total_steps=2")
    assert second.end() == 0, second.text()
    second.assert_gone()
    (warm,) = attempts_of(second.out)
    assert read_given(warm) == evidence
    assert GIVEN_FILE in json.loads((warm / "manifest.json").read_text())["files"]
    assert "agree" in turns_of(warm)[0].reason
    assert_replays(warm)
    assert len(read_history(second.out / "evidence" / "cmlfq_tree")) == len(
        events_of(warm, ev.TrajectoryFinished)
    )

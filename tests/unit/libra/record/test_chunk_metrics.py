"""A turn that is generated in chunks counts as one turn, with one prompt and no failure."""

import pytest

from libra.core import actions as ac
from libra.core import events as ev
from libra.core.actions import Step
from libra.core.ids import NO_ACTION, FailureKind, NextStep
from libra.record import writer
from libra.record.frames import summary
from libra.record.reader import Run


def ended_early(closes, replica_id, kind, tokens, times_s):
    """tokens: prompt, output and cached. times_s: submitted, failed, and perhaps started and first token."""
    return ev.TurnFailed(closes, 0, 0, replica_id, kind, *tokens, 0, 0, 0, 0, 0, *times_s)


def submit(replica_id, prompt_tokens):
    return ac.SubmitTurn(0, 0, replica_id, prompt_tokens, 0, "", max_tokens=50)


SCRIPT = [
    (0.0, ev.ReplicaReady(NO_ACTION, 0, 1, 0, 0, 1000, 8, 4096)),
    (0.0, ev.ReplicaReady(NO_ACTION, 1, 2, 0, 0, 1000, 8, 4096)),
    (0.0, ev.TrajectoryArrived(0, 0, 0, 0, 1, 100), ac.StartTrajectory(0, "")),
    (0.0, ev.TrajectoryStarted(0, 0), submit(0, 100)),
    (1.0, ended_early(1, 0, FailureKind.ENGINE_ERROR, (100, 0, 0), (0.0, 1.0)), submit(0, 100)),
    (10.0, ended_early(2, 0, FailureKind.ABORTED, (100, 50, 25), (1.0, 10.0, 3.0, 4.0)), submit(0, 150)),
    (20.0, ended_early(3, 0, FailureKind.ABORTED, (150, 50, 144), (10.0, 20.0, 10.5, 11.0)), submit(1, 200)),
    (
        25.0,
        ev.TurnFinished(4, 0, 0, 1, 200, 20, 96, 0, 0, 0, 0, 0, 20.0, 20.25, 22.0, 25.0, NextStep.END, ""),
    ),
    (25.0, ev.TrajectoryFinished(0, 1, 1.0, "")),
]
"""An engine error before any token, two chunks on one replica, and the rest of the turn on another."""

EXPECTED = {
    "num_turns": 1,
    "num_failed_turns": 1,
    "num_aborted_turns": 2,
    "output_tokens": 120,
    "prefix_hit_rate": 0.25,
    "lost_prefix_tokens": 6 + 104,
    "replica_wait_mean_s": 1.0,
    "queue_mean_s": 3.75,
    "ttft_mean_s": 4.0,
    "turn_latency_p50_s": 25.0,
    "engine_queue_mean_s": 2.75,
    "engine_ttft_mean_s": 3.0,
    "engine_latency_p50_s": 24.0,
}


def record(directory, info, level):
    with writer.RunWriter(directory, level, training=False) as out:
        action_id = 0
        for seq, (now_s, event, *actions) in enumerate(SCRIPT):
            out.append(Step(seq, now_s, event, action_id, actions))
            action_id += len(actions)
        out.close(info)
    return Run.open(directory)


@pytest.mark.parametrize("level", ["full", "summary"])
@pytest.mark.parametrize("digest_steps", [1, 100])
def test_chunks_are_neither_failures_nor_cache_hits(tmp_path, info, monkeypatch, level, digest_steps):
    monkeypatch.setattr(writer, "DIGEST_STEPS", digest_steps)
    figures = record(tmp_path / "run", info, level).summary
    assert {name: figures[name] for name in EXPECTED} == EXPECTED


def test_the_tables_count_chunks_as_the_summary_does(tmp_path, info):
    run = record(tmp_path / "run", info, "full")
    figures = summary(run)
    assert {name: figures[name] for name in EXPECTED} == EXPECTED
    assert run.trajectories[["num_failed_turns", "num_aborted_turns"]].to_numpy().tolist() == [[1, 2]]
    assert run.turns.groupby("tp")["output_tokens"].sum().to_dict() == {1: 100, 2: 20}
    assert run.turns[run.turns["status"] == "finished"]["tp"].tolist() == [2]

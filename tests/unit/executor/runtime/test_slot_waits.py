"""A real run records its waits for slots, its evaluations' time, and its prompts' sources."""

import asyncio
import json

import pytest

from executor.tasks.tools.queueing import SlotWaits, queued, waiting_for_slot
from libra.record.reader import Run
from libra.system.attempts import attempts_of
from tests.support import fake_run
from tests.support.virtual_time import VirtualLoop
from tests.unit.executor.runtime.one_slot import WORK_S, OneSlot


def record_of(folder, environment, *sets):
    plan = fake_run.plan_with(folder, environment, "max_head_offpolicyness=0", *sets)
    run = fake_run.run_fake(folder, given=plan)
    assert run.outcome.error is None
    return Run.open(attempts_of(run.root)[0])


def test_the_waits_for_a_slot_are_no_part_of_the_works_own_times(tmp_path):
    sets = ("total_steps=1", "start_ahead.enabled=true", "workload.max_prompts=2")
    record = record_of(tmp_path, {"kind": f"{OneSlot.__module__}:OneSlot"}, *sets)
    turns, lives = record.turns, record.trajectories
    assert (turns["tool_latency_s"] >= WORK_S).all()
    assert (turns.groupby("turn")["slot_wait_s"].max() > 0).all()
    assert (lives["start_latency_s"] >= WORK_S).all()
    # Eight starts in one slot wait for at least 21 times their work in all, however slow the machine is.
    events = record.events
    assert (
        events.loc[events["type"].isin(["TrajectoryStarted", "EnvironmentPrepared"]), "waited_s"].sum()
        > 20 * WORK_S
    )
    called = events[events["type"] == "ToolReturned"].sort_values("trajectory_id")
    own = turns[turns["turn"] == 0].sort_values("trajectory_id")
    assert (own["tool_latency_s"] + own["slot_wait_s"]).tolist() == pytest.approx(
        called["latency_s"].tolist()
    )
    assert record.summary["slot_wait_mean_s"] > 0


def test_a_run_gives_each_source_of_its_data_its_share(tmp_path):
    rows = [{"question": f"{i}?", "answer": "#### 1", "data_source": "abbb"[i % 4]} for i in range(4)]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    task = {"kind": "gsm8k", "data_path": "rows.jsonl", "dialogue": {"chat": False, "instructions": False}}
    summary = record_of(tmp_path, task, "total_steps=2").summary
    assert (summary["trained_share[a]"], summary["trained_share[b]"]) == (0.25, 0.75)


def test_a_step_that_waits_for_an_evaluation_says_so(tmp_path):
    sets = ("total_steps=2", "batch_size=4", "executor.evaluation={interval_steps: 1, n_samples: 4}")
    summary = record_of(tmp_path, {"kind": f"{OneSlot.__module__}:OneSlot"}, *sets).summary
    # Only the evaluation of step 1 lies inside the run. Its 32 episodes use the slot twice each.
    assert 64 * WORK_S <= summary["evaluation_s"] < summary["makespan_s"]
    assert 0 < summary["evaluation_hold_s"] < summary["evaluation_s"]


def test_waits_that_overlap_count_once_and_other_queues_not_at_all():
    async def measure():
        with SlotWaits() as waits:
            with waiting_for_slot():
                await asyncio.sleep(1)
                with waiting_for_slot():
                    await asyncio.sleep(2)
            with queued():
                await asyncio.sleep(7)
        return waits.seconds

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(measure()) == pytest.approx(3)

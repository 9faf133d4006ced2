"""Simulated starts, tool calls and rewards wait for the slots that the executor has."""

from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import simpy
from hypothesis import given, settings
from hypothesis import strategies as st

from libra.core.actions import DropTrajectory
from libra.core.errors import UserError
from libra.core.events import TrajectoryFinished
from libra.core.ids import DropReason
from libra.workloads.job_load import EpisodeSlots
from sim.backend.slots import GroupReward, SlotQueues
from sim.engine.clock import Clock, to_seconds, to_ticks
from tests.support.examples import examples
from tests.support.slotted import job, run, table

CODE = {"kind": "code_agent"}
R2E = {"kind": "r2e_gym", "backend": "apptainer", "data_path": "rows.jsonl"}


def first_wait_s(result):
    return result.train_steps["started_s"].iloc[0]


def ends_by_simpy(calls, per_node, total):
    """The same calls on SimPy's own resources. Each is (node, asked, duration, dropped at)."""
    env, ends = simpy.Environment(), {}
    nodes, whole = [simpy.Resource(env, per_node) for _ in range(2)], simpy.Resource(env, total)

    def call(number, node, asked, duration):
        try:
            yield env.timeout(asked)
            with nodes[node].request() as own:
                yield own
                with whole.request() as shared:
                    yield shared
                    yield env.timeout(duration)
            ends[number] = env.now
        except simpy.Interrupt:
            pass

    def drop(process, at):
        yield env.timeout(at)
        if process.is_alive:
            process.interrupt()

    for number, (node, asked, duration, dropped) in enumerate(calls):
        env.process(drop(env.process(call(number, node, asked, duration)), dropped))
    env.run()
    return ends


@settings(max_examples=examples(400), deadline=None)
@given(st.integers(0, 10**6), st.integers(1, 4), st.integers(1, 6))
def test_the_queues_agree_with_simpys_resources(seed, per_node, total):
    rng = np.random.default_rng(seed)
    asked = rng.uniform(0, 10, 30)
    calls = list(
        zip(
            rng.integers(0, 2, 30),
            asked,
            rng.uniform(0.1, 3, 30),
            asked + rng.uniform(0, 30, 30),
            strict=True,
        )
    )
    clock, ends = Clock(), {}
    queues = SlotQueues(clock, EpisodeSlots(calls=total, calls_per_node=per_node), 2)
    for node in (0, 1):  # These keep the two groups on their nodes.
        queues.start(-1 - node, node, 1, lambda waited_s: None)
    for number, (node, asked_s, duration_s, dropped_s) in enumerate(calls):

        def ended(waited_s, number=number, own_s=asked_s + duration_s):
            ends[number] = to_seconds(clock.now)
            assert waited_s == pytest.approx(ends[number] - own_s, abs=1e-9)

        clock.call_later(to_ticks(asked_s), partial(queues.call, number, node, to_ticks(duration_s), ended))
        clock.call_later(to_ticks(dropped_s), partial(queues.leave, number, node))
    clock.run()
    assert ends == pytest.approx(ends_by_simpy(calls, per_node, total))


@pytest.mark.parametrize(
    ("environment", "times", "least_s"),
    [
        (CODE, {"calls": [20]}, 32 * 20 / 8),
        (CODE | {"sandbox": {"max_concurrent": 2}}, {"calls": [5], "reward_s": 5}, 32 * 10 / 2),
        ({"kind": "arithmetic"}, {"calls": [8], "reward_s": 100}, 32 * 8 / 8 + 100),
        ({"kind": "dataset", "reward_concurrency": 4}, {"reward_s": 10}, 32 * 10 / 4),
        ({"kind": "gsm8k"}, {"reward_s": 5}, 32 * 5 / 2),
        ({"kind": "search_r1", "corpus_path": "wiki.sqlite"}, {"calls": [10]}, 32 * 10 / 4),
        (
            {"kind": "search_r1", "backend": "searxng", "searxng": {"max_requests_per_s": 0.5}},
            {"calls": [2]},
            31 * 2 + 2,
        ),
        (R2E, {"start_s": 15}, 32 * 15 / 8),
        (R2E | {"all_nodes": True, "slots_per_node": 4}, {"calls": [20]}, 32 * 20 / (2 * 4)),
        (R2E | {"all_nodes": True, "sandbox": {"max_concurrent": 4}}, {"calls": [20]}, 32 * 20 / 4),
        ({"kind": "cipher"}, {"reward_s": 50}, 50),
    ],
)
def test_a_batch_takes_its_work_over_the_slots(tmp_path, environment, times, least_s):
    result = run(job(environment, table(tmp_path, **times), steps=1))
    assert least_s <= first_wait_s(result) < least_s + 1


def test_an_own_environment_states_its_slots_and_a_groups_reward_takes_one(tmp_path):
    own = job({"kind": "mine.py:Task"}, table(tmp_path), steps=1)
    own["workload"]["slots"] = {"rewards": 2}
    result = run(own, **{"sim.group_reward_s": 10})
    assert first_wait_s(result) == pytest.approx(8 * 10 / 2, abs=1)
    assert result.trajectories["reward_wait_s"].max() == pytest.approx(30, abs=0.1)


@pytest.mark.parametrize(("dropped", "busy_s"), [([1], 10), ([0, 1], 0)])
def test_a_group_takes_a_reward_slot_only_if_a_finished_trajectory_remains(dropped, busy_s):
    clock, group = Clock(), SimpleNamespace(size=2, num_finished=1, num_dropped=0)
    view = SimpleNamespace(groups={0: group}, trajectories=dict.fromkeys((0, 1), SimpleNamespace(group_id=0)))
    scorer = GroupReward(clock, view, 10, lambda step: None, SlotQueues(clock, EpisodeSlots(rewards=1), 1))
    scorer.send = lambda event: None
    scorer.emit(TrajectoryFinished(0, num_turns=1, reward=1.0))

    for each in dropped:
        del view.trajectories[each]
    group.num_finished, group.num_dropped = 2 - len(dropped), len(dropped)
    drops = [DropTrajectory(each, DropReason.TOO_MANY_FAILURES, "test") for each in dropped]
    scorer.on_step(SimpleNamespace(event=None, actions=drops))
    clock.run()
    assert to_seconds(clock.now) == busy_s


def test_the_slots_of_a_built_in_task_cannot_be_stated_twice(tmp_path):
    both = job(CODE, table(tmp_path))
    both["workload"]["slots"] = {"calls": 64}
    with pytest.raises(UserError, match=r"workload\.slots: follows from the task's own keys"):
        run(both)


def test_a_record_keeps_the_waits_apart_so_that_more_slots_end_them(tmp_path):
    times = {"calls": [4, 6], "reward_s": 2, "start_s": 3}
    slow = run(job(R2E | {"sandbox": {"max_concurrent": 2}}, table(tmp_path, **times), steps=1))
    assert sorted(slow.turns["tool_latency_s"].round(6).unique()) == [2, 4, 6]
    lives = slow.trajectories.dropna(subset="life_s")
    assert set(lives["start_latency_s"].round(6)) == {3}
    outside = lives[["starting_s", "in_tools_s", "in_reward_s", "slot_wait_s", "reward_wait_s"]].sum(axis=1)
    assert (lives["life_s"] - outside).between(0, 1).all()
    again = run(
        job(R2E | {"sandbox": {"max_concurrent": 32}}, {"kind": "run", "path": str(slow.directory)}, steps=1)
    )
    assert first_wait_s(slow) > 32 * 12 / 2
    assert first_wait_s(again) == pytest.approx(15, abs=1)
    assert again.summary["slot_wait_mean_s"] == 0


def test_sandboxes_that_start_ahead_share_the_slots_of_starts(tmp_path):
    ahead = job(R2E, table(tmp_path, calls=[1], start_s=10), steps=3)
    result = run(ahead, **{"start_ahead.enabled": True})
    assert result.summary["num_train_steps"] == 3
    assert 3 * 32 * 10 / 8 <= result.summary["makespan_s"] < run(ahead).summary["makespan_s"]
    assert set(result.trajectories["start_latency_s"].dropna().round(6)) == {10}

"""Lower bounds on rollout time that follow from limits on concurrent tool calls and rewards.

Each limit is a queue with a fixed number of slots, which more GPUs cannot speed up. A queue passes at most
one trajectory every `slot time per trajectory / slots` seconds. A batch that starts all at once takes longer
than this rate implies, because its last trajectories leave slots empty. A few batches are therefore
simulated, with each trajectory's generation and tool time spread evenly over its turns.
"""

import heapq
from collections.abc import Iterator
from math import ceil
from typing import Final

import numpy as np

from libra.planner.history import GOLDEN, TrajectorySizes
from libra.planner.problem import Problem
from libra.workloads.job_load import EpisodeSlots
from libra.workloads.table import Floats

_MAX_SIMULATED: Final = 1024
"""The maximum number of trajectories to simulate, over all batches.

A larger batch is scaled down, and so are the slots.
"""
_MIN_SLOWDOWN: Final = 1.02
"""Queueing is ignored unless it lengthens a batch by more than this factor."""


def trajectory_s(problem: Problem, sizes: TrajectorySizes) -> float:
    """Return the minimum seconds per trajectory that tool and reward concurrency limits allow.

    This is the inverse throughput of the busiest queue, or 0 without limits.
    """
    slots = problem.slots
    if slots is None:
        return 0.0
    calls_s = sizes.in_tools_s + sizes.reward_s * slots.rewards_are_calls
    queues = (
        (calls_s, slots.num_calls(problem.num_nodes)),
        (sizes.num_turns - 1 + slots.rewards_are_calls, slots.calls_per_s),
        (sizes.reward_s, slots.rewards),
        (sizes.start_s, slots.num_starts(problem.num_nodes)),
    )
    return max((float(needed.mean()) / limit for needed, limit in queues if limit is not None), default=0.0)


def batch_s(problem: Problem, sizes: TrajectorySizes, generation_s: Floats) -> float:
    """Estimate the time to generate and score a batch when tool calls and rewards must queue.

    A batch here means all trajectories that start at the same time. Return 0 if queueing is negligible.

    Args:
        generation_s: The generation time of each trajectory in `sizes`.
    """
    slots, num = problem.slots, problem.cycle.num_beginning
    if slots is None or not trajectory_s(problem, sizes):
        return 0.0
    share = min(1.0, _MAX_SIMULATED / num)
    in_flight = ceil(share * problem.max_concurrent_rollouts)
    # Sample evenly by duration, so that every batch gets its share of the long trajectories.
    by_duration = np.argsort(generation_s + sizes.waits_s, kind="stable")
    size = round(share * num)
    places = (np.arange(_MAX_SIMULATED // size * size) + 0.5) * GOLDEN % 1.0
    batches: list[list[int]] = by_duration[(places * len(sizes)).astype(np.int64)].reshape(-1, size).tolist()
    stages = _Stages(sizes, generation_s)
    limited_s = free_s = 0.0
    for batch in batches:
        limited_s += _simulated_makespan_s(
            [stages.of(row, slots) for row in batch], _queues(problem, share), in_flight
        )
        free_s += _simulated_makespan_s([stages.whole(row) for row in batch], {}, in_flight)
    return limited_s / len(batches) if limited_s > _MIN_SLOWDOWN * free_s else 0.0


_Stage = tuple[str, float]
"""A phase of a trajectory: the name of its queue ("" for none) and its duration in seconds."""


class _Stages:
    """Splits trajectories into timed phases: environment start, generation, tool calls and reward."""

    def __init__(self, sizes: TrajectorySizes, generation_s: Floats) -> None:
        self._sizes, self._generation_s, self._in_tools_s = sizes, generation_s, sizes.in_tools_s

    def whole(self, row: int) -> Iterator[_Stage]:
        yield "", float(self._generation_s[row] + self._sizes.waits_s[row])

    def of(self, row: int, slots: EpisodeSlots) -> Iterator[_Stage]:
        sizes = self._sizes
        num_turns = int(sizes.num_turns[row])
        turn_s = float(self._generation_s[row]) / num_turns
        call_s = float(self._in_tools_s[row]) / max(1, num_turns - 1)
        yield "starts", float(sizes.start_s[row])
        yield "", turn_s
        for _ in range(num_turns - 1):
            if slots.calls_per_s is not None:
                yield "rate", 0.0
            yield "calls", call_s
            yield "", turn_s
        if num_turns == 1:  # The history may not say what a single-turn trajectory waited for.
            yield "calls", call_s
        yield "calls" if slots.rewards_are_calls else "rewards", float(sizes.reward_s[row])


class _Queue:
    """A FIFO queue served by a fixed number of slots. Each request occupies a slot for at least `gap_s`."""

    def __init__(self, num_slots: float, gap_s: float = 0.0) -> None:
        self._free_s = [0.0] * max(1, round(num_slots))
        # A scaled-down batch may get a fractional slot count, so round it and scale the holding time to
        # match.
        self._stretch, self._gap_s = len(self._free_s) / num_slots, gap_s

    def end_s(self, asked_s: float, duration_s: float) -> float:
        if not (duration_s or self._gap_s):
            return asked_s
        begin_s = max(asked_s, self._free_s[0])
        heapq.heapreplace(self._free_s, begin_s + self._stretch * max(duration_s, self._gap_s))
        return begin_s + duration_s


def _queues(problem: Problem, share: float) -> dict[str, _Queue]:
    slots = problem.slots
    assert slots is not None
    counts = {
        "starts": slots.num_starts(problem.num_nodes),
        "calls": slots.num_calls(problem.num_nodes),
        "rewards": slots.rewards,
    }
    queues = {name: _Queue(share * count) for name, count in counts.items() if count is not None}
    if slots.calls_per_s is not None:
        queues["rate"] = _Queue(share, 1 / slots.calls_per_s)
    return queues


def _simulated_makespan_s(
    trajectories: list[Iterator[_Stage]], queues: dict[str, _Queue], in_flight: int
) -> float:
    """Simulate the trajectories through the queues, `in_flight` at a time, and return the makespan."""
    events = [(0.0, number) for number in range(min(in_flight, len(trajectories)))]
    num_begun, now_s = len(events), 0.0
    while events:
        now_s, number = heapq.heappop(events)
        stage = next(trajectories[number], None)
        if stage is not None:
            queue, duration_s = queues.get(stage[0]), stage[1]
            heapq.heappush(events, (queue.end_s(now_s, duration_s) if queue else now_s + duration_s, number))
        elif num_begun < len(trajectories):
            heapq.heappush(events, (now_s, num_begun))
            num_begun += 1
    return now_s

"""Concurrency limits (`workload.slots`) for replaying a simulated workload on real engines.

In such a replay, sandbox starts, tool calls and rewards only sleep.
"""

import asyncio
import contextlib
from collections.abc import Iterable
from dataclasses import dataclass, field

from executor.tasks.tools.queueing import Slots, waiting_for_slot
from libra.workloads.job_load import EpisodeSlots


@dataclass(slots=True)
class _Node:
    calls: Slots | None
    starts: Slots | None
    episodes_by_group: dict[int, set[int]] = field(default_factory=dict[int, set[int]])


class PlayedSlots:
    """Concurrency limits for the mock sandbox starts, tool calls and rewards of a replayed workload.

    Each operation waits for a free slot, as in a simulation of the same job, and then sleeps. Operations of
    zero duration skip the wait. In all methods, `episode` identifies an episode within its group.
    """

    def __init__(self, limits: EpisodeSlots, num_nodes: int) -> None:
        self._limits = limits
        self._calls, self._rewards = _slots(limits.calls), _slots(limits.rewards)
        num_starts = (limits.calls_per_node or limits.calls) if limits.limits_starts else None
        count = 1 if limits.calls_per_node is None else num_nodes
        self._nodes = [_Node(_slots(limits.calls_per_node), _slots(num_starts)) for _ in range(count)]
        self._node_of_group: dict[int, _Node] = {}
        self._next_call_s = 0.0

    async def start(self, group_id: int, episode: int, duration_s: float) -> None:
        """Emulate a sandbox start by waiting for a free slot and sleeping for `duration_s`."""
        if duration_s > 0:
            slots = self._place(group_id, episode).starts if self._limits.limits_starts else None
            await _hold([slots], duration_s)

    async def call(self, group_id: int, episode: int, duration_s: float) -> None:
        """Emulate a tool call by waiting for the rate limit and a free slot, and sleeping for `duration_s`."""
        if duration_s <= 0:
            return
        node = self._place(group_id, episode)
        if self._limits.calls_per_s is not None:
            now_s = asyncio.get_running_loop().time()
            turn_s = max(now_s, self._next_call_s)
            self._next_call_s = turn_s + 1 / self._limits.calls_per_s
            with waiting_for_slot():
                await asyncio.sleep(turn_s - now_s)
        # Take the node's slot first, so that a call holds no job-wide slot while it waits for a busy node.
        await _hold([node.calls, self._calls], duration_s)

    async def reward(self, group_id: int, episode: int, duration_s: float) -> None:
        """Emulate a reward computation by waiting for a free slot and sleeping for `duration_s`."""
        if self._limits.rewards_are_calls:
            await self.call(group_id, episode, duration_s)
        elif duration_s > 0:
            await _hold([self._rewards], duration_s)

    def leave(self, group_id: int, episode: int) -> None:
        """Unassign a finished or dropped episode from its group's node, so that it no longer counts as load."""
        if (node := self._node_of_group.get(group_id)) is None:
            return
        node.episodes_by_group[group_id].discard(episode)
        if not node.episodes_by_group[group_id]:
            del node.episodes_by_group[group_id], self._node_of_group[group_id]

    def _place(self, group_id: int, episode: int) -> _Node:
        """Assign an episode to its group's node, and return that node.

        A new group gets the node with the fewest groups, round robin on ties.
        """
        if (node := self._node_of_group.get(group_id)) is None:
            index = min(range(len(self._nodes)), key=lambda each: len(self._nodes[each].episodes_by_group))
            node = self._node_of_group[group_id] = self._nodes.pop(index)
            self._nodes.append(node)
        node.episodes_by_group.setdefault(group_id, set()).add(episode)
        return node


def _slots(count: int | None) -> Slots | None:
    return None if count is None else Slots(count)


async def _hold(pools: Iterable[Slots | None], duration_s: float) -> None:
    async with contextlib.AsyncExitStack() as held:
        for pool in filter(None, pools):
            await held.enter_async_context(pool)
        await asyncio.sleep(duration_s)

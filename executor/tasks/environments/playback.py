"""Playback of a simulated workload on real engines, with random prompts and forced turn lengths.

Tool calls are timed waits. The engines and trainer thus do the work that the simulator predicts, regardless
of the weights. The model learns nothing.

Sandbox starts, tool calls and rewards only sleep, within the concurrency limits of `workload.slots`.
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np

from executor.tasks.environments.base import End, Observation, StepOutcome, Task, ToolCall, TurnRules
from executor.tasks.tools.queueing import Slots, queued, waiting_for_slot
from executor.tasks.tools.result import ToolResult
from libra.core.errors import Key, UserError
from libra.core.ids import Supply, ToolStatus
from libra.core.streams import stream
from libra.workloads.job_load import EpisodeSlots
from libra.workloads.shaping.requeued import sample_again
from libra.workloads.shaping.sequences import ROUNDING_TOKENS
from libra.workloads.table import TOOL_STATUS_CODES, Chunk, WorkloadSource

_KEY: Final = "executor.playback"
_NUM_TOKEN_IDS: Final = 256
"""The number of token ids to draw from, small enough that every tokenizer has them."""
_REWARD_STEP: Final = 1e-3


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


@dataclass(slots=True)
class PlayedEpisode:
    """An episode that replays the token counts and latencies of one trajectory of a simulated workload.

    Attributes:
        chunk: The batch of trajectories that contains the replayed trajectory.
        index: The trajectory's index in `chunk`.
        bonus: An offset added to the reward.
    """

    chunk: Chunk
    index: int
    bonus: float
    _slots: PlayedSlots = field(compare=False)
    turn: int = 0

    @property
    def start_latency_s(self) -> float:
        """The time that the trajectory's environment takes to start."""
        return float(self.chunk.start_latency_s[self.index])

    @property
    def output_tokens(self) -> int:
        """The number of tokens to generate in the next turn."""
        return int(self.chunk.output_tokens[self._row])

    @property
    def first_prompt(self) -> Observation:
        """A prompt of random tokens. Trajectories that share a prefix in the workload get the same prefix here."""
        shared = [
            token for chain, count in self.chunk.prefix[self.index] for token in _random_tokens(chain, count)
        ]
        count = int(self.chunk.prompt_tokens[self.chunk.first_turn[self.index]]) - len(shared)
        return Observation(token_ids=(*shared, *_random_tokens(self._id, count)))

    async def start_sandbox(self) -> None:
        """Sleep for the environment's start latency. As in a simulation, no time limit applies."""
        with queued():
            await self._slots.start(self._group_id, id(self), self.start_latency_s)

    def close(self) -> None:
        """Unassign the episode from its node, so that it no longer counts as load there."""
        self._slots.leave(self._group_id, id(self))

    def step(self, turn_text: str, turn_token_ids: Sequence[int]) -> StepOutcome:
        """Return the trajectory's next tool call, or its reward after the last turn, ignoring the model's output.

        The tool call or reward only sleeps for the latency that the workload specifies.
        """
        chunk, row = self.chunk, self._row
        latency_s = float(chunk.tool_latency_s[row])
        if row + 1 == chunk.first_turn[self.index + 1]:
            reward = float(chunk.reward[self.index])
            reward = self.bonus + (0.0 if math.isnan(reward) else reward)
            return End(score=lambda: self._after(self._slots.reward, latency_s, reward))
        result = ToolResult(ToolStatus(TOOL_STATUS_CODES[chunk.tool_status[row]]), "", latency_s)
        name = chunk.tool_names[chunk.tool[row]]
        return ToolCall(name, lambda: self._after(self._slots.call, latency_s, result))

    def observe(self, result: ToolResult) -> Observation:
        """Advance to the next turn, and return as many random tokens as the workload adds to its prompt."""
        self.turn += 1
        count = max(0, int(self.chunk.prompt_tokens[self._row]) - self.kept[1])
        return Observation(token_ids=tuple(_random_tokens(self._id, count, self.turn)))

    @property
    def kept(self) -> tuple[int, int, bool]:
        """The earlier turn that this prompt continues, the number of tokens reused, and whether all are reused."""
        chunk, row = self.chunk, self._row
        back = 1 if chunk.turns_back is None else int(chunk.turns_back[row])
        before = row - max(1, back)
        context = int(chunk.prompt_tokens[before] + chunk.output_tokens[before])
        prefix = int(chunk.prefix_tokens[row])
        is_whole = back > 0 and context - prefix <= ROUNDING_TOKENS
        return self.turn - max(1, back), context if is_whole else prefix, is_whole

    async def _after[T](
        self, work: Callable[[int, int, float], Awaitable[None]], seconds: float, value: T
    ) -> T:
        await work(self._group_id, id(self), seconds)
        return value

    @property
    def _group_id(self) -> int:
        return int(self.chunk.group_id[self.index])

    @property
    def _row(self) -> int:
        return int(self.chunk.first_turn[self.index]) + self.turn

    @property
    def _id(self) -> int:
        return int(self.chunk.trajectory_id[self.index])


def _random_tokens(chain: int, count: int, turn: int = 0) -> list[int]:
    """Return the first `count` token ids of a random sequence that is seeded by `chain` and `turn`."""
    rng = stream(0, f"playback.{chain}", turn)
    return rng.integers(0, _NUM_TOKEN_IDS, count).tolist()


class Playback:
    """An environment that replays a simulated workload on real engines, with one task per prompt group.

    Args:
        num_groups: The number of groups needed. At least this many are loaded in order, if available.
        exact_rewards: Whether to use the workload's rewards unchanged. If false, each sample gets a small
            distinct offset, since the trainer would skip groups of equal rewards.
        slots: The concurrency limits for sandbox starts, tool calls and rewards.
        num_nodes: The number of nodes to which the per-node limits apply.

    Attributes:
        is_whole: Whether the workload has at most `num_groups` groups.

    Raises:
        UserError: If the workload cannot be replayed.
    """

    turn_rules = TurnRules()

    def __init__(
        self,
        source: WorkloadSource,
        num_groups: int,
        *,
        n_samples: int,
        max_model_len: int,
        exact_rewards: bool,
        slots: EpisodeSlots | None = None,
        num_nodes: int = 1,
    ) -> None:
        if source.supply is not Supply.PULL:
            raise UserError("this workload has arrival times; use a preset or a table of turns", key=_KEY)
        self._reward_step = 0.0 if exact_rewards else _REWARD_STEP
        self._source = source
        self._slots = PlayedSlots(slots or EpisodeSlots(), num_nodes)
        self.tasks: list[Task] = []
        self.is_whole = False
        while len(self.tasks) <= num_groups and not self.is_whole:
            chunk = source.next_chunk()
            self.is_whole = chunk is None
            if chunk is not None:
                _check(chunk, n_samples, max_model_len)
                for first in range(0, chunk.num_trajectories, n_samples):
                    text = f"group {chunk.group_id[first]}"
                    meta: dict[str, object] = {"chunk": chunk, "first": first}
                    if chunk.data_source is not None:
                        meta["data_source"] = chunk.data_source[first]
                    self.tasks.append(Task(int(chunk.prompt_id[first]), text, meta=meta))
        if not self.tasks:
            raise UserError("the workload has no trajectories; name one that has", key=_KEY)

    def reset(
        self, task: Task, rng: np.random.Generator, sample_index: int = 0, draw: int = 0
    ) -> PlayedEpisode:
        """Create the episode for one sample of the task's group.

        Args:
            draw: The number of times that the group has been requeued to be sampled again.
        """
        chunk, first = task.meta["chunk"], task.meta["first"]
        if draw:
            chunk, first = sample_again(self._source, chunk, int(chunk.group_id[first]), draw), 0
        return PlayedEpisode(chunk, first + sample_index, self._reward_step * sample_index, self._slots)


def _check(chunk: Chunk, n_samples: int, max_model_len: int) -> None:
    if other := [int(size) for size in chunk.group_size if size != n_samples]:
        raise UserError(f"the workload has a group of {other[0]}; set n_samples: {other[0]}", key=_KEY)
    contexts = chunk.prompt_tokens + chunk.output_tokens
    if contexts.max(initial=0) > max_model_len:
        raise UserError(
            f"a trajectory has {contexts.max():,} tokens",
            key=_KEY,
            fix=(
                "raise ",
                Key("heterogeneous_rollout.max_model_len"),
                f" from {max_model_len:,}, or lower the workload's max_context_tokens",
            ),
        )

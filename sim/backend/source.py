"""The simulator's source of prompts, which implements the `PromptSource` port."""

from collections.abc import Callable, Container
from dataclasses import replace
from typing import TypeAlias

from libra.core import events as ev
from libra.core.actions import FetchPrompts, RequeueGroup
from libra.core.ids import ActionId, FailureKind, GroupId, PromptId, Supply, TrajectoryId
from libra.core.ports import Emit
from libra.workloads.shaping.requeued import Resampler
from libra.workloads.shaping.sequences import fork_lengths
from libra.workloads.table import Chunk, WorkloadSource
from sim.backend.episodes import ChunkLists, Episode, path_of
from sim.backend.faults import ToolFaults
from sim.engine.clock import Clock, to_ticks

Opened: TypeAlias = tuple[float, ev.TrajectoryArrived, Episode]
"""A trajectory that is ready to arrive: (arrival time in seconds, arrival event, episode)."""


class SimSource:
    """A prompt source that feeds a workload's trajectories to the controller in a simulation.

    Depending on the workload, the controller requests prompts, or they arrive at preset times. The workload
    is read lazily in chunks (batches of trajectory groups), so a long run keeps only in-flight data in
    memory.

    Args:
        live_groups: The groups that may still be requeued, whose chunks stay in memory. None keeps all
            chunks.
        columns_of: Returns the dataset columns of a prompt id.
        max_prompts: The number of groups after which the source ends, excluding requeued groups.
        reshape: A transform applied to each chunk before it is simulated.
    """

    def __init__(
        self,
        clock: Clock,
        workload: WorkloadSource,
        episodes: dict[int, Episode],
        block_size: int,
        tool_faults: ToolFaults,
        emit: Emit,
        on_open: Callable[[Chunk, ChunkLists], None] | None = None,
        live_groups: Container[int] | None = None,
        columns_of: Callable[[int], str] | None = None,
        max_prompts: int | None = None,
        reshape: Callable[[Chunk], Chunk] | None = None,
    ) -> None:
        self._reshape = reshape
        self._prompts_left = max_prompts
        self._resampler = Resampler(workload)
        self._live_groups = live_groups
        self._will_forget = False
        self._columns_of = columns_of
        self._clock = clock
        self._workload = workload
        self._episodes = episodes
        self._block_size = block_size
        self._tool_faults = tool_faults
        self._emit = emit
        # Called with each chunk that is read from the workload, including its injected tool faults.
        self._on_open = on_open
        self._arrivals: list[Opened] = []  # In reverse order, so the next arrival is last.
        self._exhausted = False
        self.supply: Supply = workload.supply

    def fetch(self, action_id: ActionId, action: FetchPrompts) -> None:
        """Emit arrivals for at least the requested number of trajectories, in whole groups.

        Fewer arrive if the workload ends. The action fails if the workload has preset arrival times.
        """
        if self.supply is Supply.PUSH:
            self._emit(
                ev.ActionFailed(action_id, FailureKind.REFUSED, "this workload arrives at its own times")
            )
            return
        count = 0
        while count < action.num_trajectories and (size := self.send_group()):
            count += size
        self._emit(ev.PromptsFetched(action_id, count, self._exhausted and not self._arrivals))

    def send_group(self) -> int:
        """Emit the arrivals of the next group and return their number, which is 0 at the workload's end."""
        count, group_id = 0, None
        while self._refill() and group_id in (None, self._arrivals[-1][1].group_id):
            group_id = self._arrivals[-1][1].group_id
            self._arrive(self._arrivals.pop())
            count += 1
        return count

    def requeue(self, action_id: ActionId, action: RequeueGroup) -> None:
        """Emit arrivals for a new attempt at a group whose trajectories were dropped."""
        arrivals = self._open(self._resampler.again(action.group_id))
        for each in arrivals:
            self._arrive(each)
        self._emit(ev.PromptsFetched(action_id, len(arrivals), exhausted=False))

    def start_pushing(self) -> None:
        """Schedule the first prompt's arrival, if the workload has preset arrival times.

        Each arrival schedules the next.
        """
        if self.supply is Supply.PUSH:
            self._schedule_push()

    def _schedule_push(self) -> None:
        if self._refill():
            due_t = to_ticks(self._arrivals[-1][0])
            self._clock.call_later(max(0, due_t - self._clock.now), self._push)
        else:
            self._emit(ev.SourceExhausted())

    def _push(self) -> None:
        self._arrive(self._arrivals.pop())
        self._schedule_push()

    def _arrive(self, opened: Opened) -> None:
        _, arrived, episode = opened
        if self._columns_of is not None:
            arrived = replace(arrived, columns=self._columns_of(arrived.prompt_id))
        self._episodes[episode.trajectory_id] = episode
        self._emit(arrived)

    def _refill(self) -> bool:
        while not self._arrivals:
            has_ended = self._exhausted or self._prompts_left == 0
            chunk = None if has_ended else self._workload.next_chunk()
            if chunk is None:
                self._exhausted = True
                return False
            self._arrivals = self._within_limit(self._open(chunk))[::-1]
            self._resampler.keep(chunk)
            if not self._will_forget:  # Free old chunks only after the controller has handled all arrivals.
                self._will_forget = True
                self._clock.call_later(0, self._forget_chunks)
        return True

    def _within_limit(self, arrivals: list[Opened]) -> list[Opened]:
        """Drop the arrivals of any groups beyond the run's `max_prompts` limit."""
        if self._prompts_left is None:
            return arrivals
        kept = set([*dict.fromkeys(arrived.group_id for _, arrived, _ in arrivals)][: self._prompts_left])
        self._prompts_left -= len(kept)
        return [each for each in arrivals if each[1].group_id in kept]

    def _open(self, chunk: Chunk) -> list[Opened]:
        forks = fork_lengths(chunk)  # Merged turns would hide where sequences end.
        if self._reshape is not None:
            chunk = self._reshape(chunk)
        arrivals, columns = open_chunk(chunk, self._block_size, self._tool_faults)
        columns.fork_lengths = forks
        if self._on_open is not None:
            self._on_open(chunk, columns)
        return arrivals

    def _forget_chunks(self) -> None:
        self._will_forget = False
        if self._live_groups is not None:
            self._resampler.keep_only(self._live_groups)


def open_chunk(chunk: Chunk, block_size: int, tool_faults: ToolFaults) -> tuple[list[Opened], ChunkLists]:
    """Prepare a batch of workload trajectories for simulation.

    Returns:
        The trajectories' arrivals in order, and their per-turn data with simulated tool faults injected.
    """
    columns = ChunkLists(chunk)
    tool_faults.apply(columns, int(chunk.trajectory_id[0]) if chunk.num_trajectories else 0)
    first_turn: list[int] = chunk.first_turn.tolist()
    rows = zip(
        chunk.trajectory_id.tolist(),
        chunk.group_id.tolist(),
        chunk.prompt_id.tolist(),
        chunk.sample_index.tolist(),
        chunk.group_size.tolist(),
        chunk.arrival_s.tolist(),
        chunk.start_latency_s.tolist(),
        chunk.reward.tolist(),
        chunk.prefix,
        strict=True,
    )
    opened: list[Opened] = []
    for i, (tid, gid, pid, sample, size, arrival_s, start_s, reward, prefix) in enumerate(rows):
        row = first_turn[i]
        path = path_of(prefix, tid, block_size)
        episode = Episode(
            TrajectoryId(tid), gid, columns, row, first_turn[i + 1] - row, start_s, reward, path
        )
        arrived = ev.TrajectoryArrived(
            episode.trajectory_id, GroupId(gid), PromptId(pid), sample, size, columns.prompt_tokens[row]
        )
        if chunk.data_source is not None:
            arrived = replace(arrived, data_source=chunk.data_source[i])
        opened.append((arrival_s, arrived, episode))
    if chunk.forked_tokens is not None:
        for (_, _, episode), count in zip(opened, chunk.forked_tokens.tolist(), strict=True):
            episode.forked_tokens = count
    return opened, columns

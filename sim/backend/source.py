"""Feeds a workload's prompts to the controller (`PromptSource`), and tracks each group for the trainer's costs."""

from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import replace
from typing import TypeAlias

from libra.core import events as ev
from libra.core.actions import FetchPrompts, RequeueGroup
from libra.core.ids import ActionId, FailureKind, GroupId, PromptId, Supply, TrajectoryId
from libra.core.ports import Emit
from libra.core.views import ClusterView, GroupView
from libra.cost.training.shared_prompts import Group
from libra.workloads.mixer import Mixer
from libra.workloads.shaping.groups import are_equal
from libra.workloads.shaping.requeued import Resampler
from libra.workloads.shaping.sequences import fork_lengths
from libra.workloads.table import Chunk, Prefix, WorkloadSource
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
        overlaps_calls: Whether an episode's model calls may run at the same time, as the workload has them.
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
        overlaps_calls: bool = True,
    ) -> None:
        self._reshape, self._overlaps_calls = reshape, overlaps_calls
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
        if not self._overlaps_calls:
            columns.overlap_s = []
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


class GroupPrompts:
    """Tracks each GRPO group's sequences, shared prompt and rewards, as input to the trainer's cost model.

    Prompts and rewards come from the workload, and the finished trajectories from the controller's state.
    """

    def __init__(self, view: ClusterView, *, skips_equal_rewards: bool) -> None:
        self._view = view
        self._rewards: dict[int, float] | None = {} if skips_equal_rewards else None
        self._tokens: dict[int, int] = {}
        self._forks: dict[int, list[int]] = {}

    def add(self, chunk: Chunk, columns: ChunkLists) -> None:
        """Record the sequences, shared prompt lengths and rewards of a newly loaded batch of trajectories."""
        self._forks |= {int(chunk.trajectory_id[row]): each for row, each in columns.fork_lengths.items()}
        common: dict[int, Prefix] = {}
        for group_id, prefix in zip(chunk.group_id.tolist(), chunk.prefix, strict=True):
            common[group_id] = _common_prefix(common.get(group_id, prefix), prefix)
        self._tokens |= {group_id: sum(tokens for _, tokens in prefix) for group_id, prefix in common.items()}
        if self._rewards is not None:
            self._rewards.update(zip(chunk.trajectory_id.tolist(), chunk.reward.tolist(), strict=True))

    def lengths(self, group_ids: Iterable[GroupId]) -> list[int]:
        """Return the length of each training sequence of these complete groups."""
        found: list[int] = []
        for group_id in group_ids:
            for member in self._view.groups[group_id].members():
                forks = self._forks.get(member.trajectory_id, ())
                found += (*forks, member.prompt_tokens - sum(forks))
        return found

    def groups(self, group_ids: Iterable[GroupId]) -> list[Group]:
        """Return (shared prompt tokens, sequence lengths) for each complete group.

        Groups with all-equal rewards are omitted if the trainer skips them. The shared count excludes the
        prompt's last token, which each member computes itself.
        """
        found: list[Group] = []
        for group_id in group_ids:
            group = self._view.groups[group_id]
            if (lengths := tuple(self.lengths([group_id]))) and not self._is_skipped(group):
                found.append((max(0, min(self._tokens[group_id], min(lengths) - 1) - 1), lengths))
        return found

    def _is_skipped(self, group: GroupView) -> bool:
        rewards = self._rewards
        return rewards is not None and are_equal([rewards[each.trajectory_id] for each in group.members()])


def _common_prefix(first: Prefix, second: Prefix) -> Prefix:
    common: list[tuple[int, int]] = []
    for (chain, tokens), (other, other_tokens) in zip(first, second, strict=False):
        if chain != other:
            break
        common.append((chain, min(tokens, other_tokens)))
        if tokens != other_tokens:
            break
    return tuple(common)


class MixedPrompts:
    """A `PromptSource` for several data sources. The mixer or a scheduling policy picks each group's source.

    The prompts end when a picked source is empty, since substituting another would change the sources' ratios.
    """

    supply = Supply.PULL

    def __init__(self, sources: Sequence[SimSource], mixer: Mixer, emit: Emit) -> None:
        self._sources, self._mixer, self._emit = sources, mixer, emit

    def fetch(self, action_id: ActionId, action: FetchPrompts) -> None:
        """Emit arrivals in whole groups, until the requested number is reached or a picked source is empty."""
        count, ran_out, draws = 0, "", self._mixer.draws(action.data_source)
        while count < action.num_trajectories and not ran_out:
            index = next(draws)
            size = self._sources[index].send_group()
            count, ran_out = count + size, "" if size else self._mixer.names[index]
        self._emit(ev.PromptsFetched(action_id, count, bool(ran_out), ran_out))

    def requeue(self, action_id: ActionId, action: RequeueGroup) -> None:
        """Emit arrivals for a new attempt at a group whose trajectories were dropped."""
        self._sources[action.group_id % len(self._sources)].requeue(action_id, action)

    def start_pushing(self) -> None:
        """Do nothing, because with several data sources the controller always requests its prompts."""

"""The simulator's `Foresight` interface, which reveals future turn lengths and tool times to oracle policies.

Tool times exclude any wait for a concurrency slot. Tool faults are drawn when the workload is loaded, so slow
and hanging calls are known when a trajectory arrives. Replica faults are not revealed, because the
trajectories that they will affect are not yet determined.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from libra.core import events as ev
from libra.core.actions import DropTrajectory, RequeueGroup, Step
from libra.core.errors import UserError
from libra.core.ids import TrajectoryId
from libra.workloads.opening import mix_parts
from libra.workloads.shaping.requeued import Resampler
from libra.workloads.table import Chunk, WorkloadSource
from sim.backend.config import SimConfig
from sim.backend.driver import merged
from sim.backend.episodes import Episode
from sim.backend.faults import ToolFaults
from sim.backend.source import Opened, open_chunk


class EpisodeForesight:
    """An oracle that gives scheduling policies the true output lengths and tool latencies of live trajectories.

    A finished or dropped trajectory has empty sequences. Policies may only query trajectories that have
    arrived.

    Args:
        episodes: The live episodes, which the simulator keeps up to date.
    """

    def __init__(self, episodes: Mapping[int, Episode], tool_timeout_s: float) -> None:
        self._episodes = episodes
        self._timeout_s = tool_timeout_s

    def output_tokens(self, trajectory_id: TrajectoryId) -> Sequence[int]:
        """Return the number of output tokens of each turn, starting with turn 0."""
        episode = self._episodes.get(trajectory_id)
        if episode is None:
            return ()
        return episode.columns.output_tokens[episode.row : episode.row + episode.num_turns]

    def tool_latency_s(self, trajectory_id: TrajectoryId) -> Sequence[float]:
        """Return the seconds of the tool call after each turn, capped at the timeout."""
        episode = self._episodes.get(trajectory_id)
        if episode is None:
            return ()
        latencies = episode.columns.tool_latency_s[episode.row : episode.row + episode.num_turns]
        return [min(latency_s, self._timeout_s) for latency_s in latencies]


class EpisodeReplay:
    """Rebuilds a recorded run's live episodes from its workload, so that oracle policies can be replayed.

    For each recorded event, call `before`, handle the event, and then call `after`. Each episode then exists
    exactly as long as it did in the simulation. Memory grows with all the workload read so far, because any
    group may be requeued.

    Args:
        name: The run's name, for error messages.
    """

    def __init__(
        self, name: str, workload: WorkloadSource, block_size: int, config: SimConfig, seed: int
    ) -> None:
        self._name, self._config = name, config
        self._episodes: dict[int, Episode] = {}
        self.foresight = EpisodeForesight(self._episodes, config.wait_limit_s)
        self._block_size, self._tool_faults = block_size, ToolFaults(config.faults.slow_tool, seed)
        self._resampler = Resampler(workload)
        self._coming = [self._iter_episodes(each) for each in mix_parts(workload) or [workload]]
        self._requeued: dict[int, Opened] = {}

    def before(self, step: Step) -> None:
        """Add or remove an episode if the step's event is a trajectory's arrival or completion.

        Raises:
            UserError: If the workload differs from that of the recorded run.
        """
        match step.event:
            case ev.TrajectoryArrived() as arrived:
                coming = self._requeued.pop(arrived.trajectory_id, None) or next(
                    self._coming[arrived.group_id % len(self._coming)], None
                )
                if coming is None or coming[1] != replace(arrived, columns=""):
                    raise UserError(
                        f"{self._name}: trajectory {arrived.trajectory_id} is not in the workload as the run played "
                        "it; a policy with foresight is replayed with the workload of its run, so put that back"
                    )
                self._episodes[arrived.trajectory_id] = coming[2]
            case ev.TrajectoryFinished(trajectory_id=trajectory_id):
                self._episodes.pop(trajectory_id, None)
            case _:
                pass

    def after(self, step: Step) -> None:
        """Remove the episodes that a recorded event's actions dropped, and prepare those of requeued groups."""
        for action in step.actions:
            if isinstance(action, DropTrajectory):
                self._episodes.pop(action.trajectory_id, None)
            elif isinstance(action, RequeueGroup):
                for each in self._open(self._resampler.again(action.group_id)):
                    self._requeued[each[1].trajectory_id] = each

    def _iter_episodes(self, workload: WorkloadSource) -> Iterator[Opened]:
        while (chunk := workload.next_chunk()) is not None:
            self._resampler.keep(chunk)
            yield from self._open(chunk)

    def _open(self, chunk: Chunk) -> list[Opened]:
        if self._config.merged_turns:
            chunk = merged(chunk, self._config.merged_turns, self._config.call_limit_s)
        return open_chunk(chunk, self._block_size, self._tool_faults)[0]

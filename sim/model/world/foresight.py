"""What trajectories will still do, for clairvoyant policies: the `Foresight` port over the episodes.

Guarantees that a policy sees the world that it will meet: tool faults are drawn when a chunk of the workload is
opened, so slow and hanging tools are known with the arrival, and a call that outlasts the time-out counts as long as
the time-out. Not known are faults of replicas: nobody has decided yet whom they will hit.

A trajectory that has finished or was dropped does nothing more: it has no tokens and no latencies. Only ids that the
policy has heard of may be asked for.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from libra.core import events as ev
from libra.core.actions import DropTrajectory, RequeueGroup
from libra.core.errors import UserError
from libra.core.ids import TrajectoryId
from libra.core.step import Step
from libra.workloads._shaping.requeued import Resampler
from libra.workloads.table import WorkloadSource
from sim.model.world.episodes import Episode
from sim.model.world.faults import ToolFaults
from sim.model.world.source import Opened, open_chunk


class EpisodeForesight:
    """See the module. `episodes`: the live ones, kept by the world."""

    def __init__(self, episodes: Mapping[int, Episode], tool_timeout_s: float) -> None:
        self._episodes = episodes
        self._timeout_s = tool_timeout_s

    def output_tokens(self, trajectory_id: TrajectoryId) -> Sequence[int]:
        """See `Foresight`."""
        episode = self._episodes.get(trajectory_id)
        if episode is None:
            return ()
        return episode.columns.output_tokens[episode.row : episode.row + episode.num_turns]

    def tool_latency_s(self, trajectory_id: TrajectoryId) -> Sequence[float]:
        """See `Foresight`."""
        episode = self._episodes.get(trajectory_id)
        if episode is None:
            return ()
        latencies = episode.columns.tool_latency_s[episode.row : episode.row + episode.num_turns]
        return [min(latency_s, self._timeout_s) for latency_s in latencies]


class EpisodeReplay:
    """The live episodes of a recorded run, made again from its workload, and the foresight over them.

    `name`: of the run, for errors. Call `before` with each recorded step before its event is handled, and `after`
    with it when it has been: an episode is then there exactly as long as it was in the simulation. Memory: what is
    live, and the chunks, because any group may be requeued.
    """

    def __init__(
        self,
        name: str,
        workload: WorkloadSource,
        block_size: int,
        tool_faults: ToolFaults,
        tool_timeout_s: float,
    ) -> None:
        self._name = name
        self._episodes: dict[int, Episode] = {}
        self.foresight = EpisodeForesight(self._episodes, tool_timeout_s)
        self._block_size, self._tool_faults = block_size, tool_faults
        self._resampler = Resampler(workload)
        self._coming = self._opened(workload)
        self._requeued: dict[int, Opened] = {}

    def before(self, step: Step) -> None:
        """Arrivals and ends. Raises UserError where the workload is not the one that was played."""
        match step.event:
            case ev.TrajectoryArrived() as arrived:
                coming = self._requeued.pop(arrived.trajectory_id, None) or next(self._coming, None)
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
        """Drops and requeues that the step asked for."""
        for action in step.actions:
            if isinstance(action, DropTrajectory):
                self._episodes.pop(action.trajectory_id, None)
            elif isinstance(action, RequeueGroup):
                chunk = self._resampler.again(action.group_id)
                for each in open_chunk(chunk, self._block_size, self._tool_faults)[0]:
                    self._requeued[each[1].trajectory_id] = each

    def _opened(self, workload: WorkloadSource) -> Iterator[Opened]:
        while (chunk := workload.next_chunk()) is not None:
            self._resampler.keep(chunk)
            yield from open_chunk(chunk, self._block_size, self._tool_faults)[0]

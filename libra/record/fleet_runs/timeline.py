"""Tracks which RL pipeline owns each GPU of a shared pool over time, and how fair that is.

A GPU's ownership intervals never overlap, and together with its free time they add up to the elapsed time.
They depend only on the pool controller's events and commands, so replaying a record reproduces them.
"""

from dataclasses import dataclass
from functools import cache

from libra.core.ids import Word
from libra.fleet import events as ev
from libra.fleet.controller import FleetController, FleetStep
from libra.fleet.events import Command, GrantGpus, SleepRank, StopPipeline, WakeRank
from libra.fleet.fair_shares import CLOSED
from libra.fleet.names import Role
from libra.fleet.pipeline import GpuSet, PipelineSpec
from libra.fleet.view import FleetView


class Use(Word):
    """The activity that a GPU's time is attributed to.

    Attributes:
        AWAKE: An inference engine is up but has no work.
        MOVING: A rollout replica is waking or going to sleep.
        STOPPING: The pipeline is shutting down cleanly.
        UNHEALTHY: The pipeline is shutting down after a failure.
    """

    TRAINING = "training"
    SERVING = "serving"
    AWAKE = "awake"
    MOVING = "moving"
    BUILDING = "building"
    STOPPING = "stopping"
    UNHEALTHY = "unhealthy"
    IDLE = "idle"


@dataclass(slots=True)
class Slice:
    """A time interval in which one owner used a set of GPUs for one activity.

    Attributes:
        holder: The owner within the pipeline: a worker role such as the trainer, or a rollout replica such as
            `actor_infer 3`.
    """

    pipeline_id: str
    holder: str
    use: Use
    gpus: GpuSet
    begin_s: float
    end_s: float = 0.0
    epoch: int = 0


class Timeline:
    """Tracks the owner and activity of each GPU in a shared pool over time.

    Attributes:
        slices: The finished ownership intervals, in the order in which they ended.
        gpu_s: GPU seconds by pipeline and activity. Free GPUs are under the pipeline ID `""`.
    """

    def __init__(self, view: FleetView) -> None:
        self.slices: list[Slice] = []
        self.gpu_s: dict[tuple[str, Use], float] = {("", Use.IDLE): 0.0}
        self.num_moves = 0
        self._view = view
        self._open: dict[str, dict[str, Slice]] = {}
        self._free = view.free.bit_count()
        self._free_since_s = 0.0

    def observe(self, step: FleetStep) -> None:
        """Update GPU ownership from an event that the pool controller has handled, and its commands."""
        if not step.refused:
            self._apply_event(step.now_s, step.event)
        for command in step.commands:
            self._apply_command(step.now_s, command)
        free = self._view.free.bit_count()
        if free != self._free:
            self._count_free(step.now_s)
            self._free = free

    def current(self) -> list[Slice]:
        """Return the open ownership intervals, which show the current GPU owners."""
        return [each for own in self._open.values() for each in own.values()]

    def serving_gpu_s(self, pipeline_id: str, now_s: float) -> float:
        """Return the GPU seconds that a pipeline has spent on rollout so far."""
        serving = [each for each in self._open.get(pipeline_id, {}).values() if each.use is Use.SERVING]
        ended_gpu_s = self.gpu_s.get((pipeline_id, Use.SERVING), 0.0)
        return ended_gpu_s + sum(each.gpus.bit_count() * (now_s - each.begin_s) for each in serving)

    def close(self, now_s: float) -> None:
        """Close all open intervals at the end of the run."""
        for own in self._open.values():
            for holder in list(own):
                self._end(own, holder, now_s)
        self._count_free(now_s)

    def _count_free(self, now_s: float) -> None:
        self.gpu_s["", Use.IDLE] += self._free * (now_s - self._free_since_s)
        self._free_since_s = now_s

    def _apply_event(self, now_s: float, event: ev.FleetEvent) -> None:
        match event:
            case ev.RankAwake() | ev.RankAsleep():
                own, holder = self._open.get(event.pipeline_id, {}), _rank(event.rank)
                known = own.get(holder)
                if known is None or known.epoch != event.epoch:
                    return  # The event is stale.
                if isinstance(event, ev.RankAsleep):
                    self._end(own, holder, now_s)
                else:
                    self._change_use(own, known, self._awake_use(event.pipeline_id), now_s)
            case ev.DemandOpened() | ev.ProgressReported() | ev.DemandClosed() | ev.DemandPaused():
                use = self._awake_use(event.pipeline_id)
                own = self._open.get(event.pipeline_id, {})
                other = Use.AWAKE if use is Use.SERVING else Use.SERVING
                for known in [known for known in own.values() if known.use is other]:
                    self._change_use(own, known, use, now_s)
            case ev.GpusReleased() | ev.RequestCancelled():
                self._end(self._open.get(event.pipeline_id, {}), event.role, now_s)
            case ev.PipelineFailed():  # The pipeline may already be stopping.
                self._stop(self._open.get(event.pipeline_id, {}), now_s)
            case ev.PipelineStopped():
                own = self._open.get(event.pipeline_id, {})
                for holder in list(own):
                    self._end(own, holder, now_s)
            case _:
                pass

    def _apply_command(self, now_s: float, command: Command) -> None:
        name = command.pipeline_id
        own = self._open.setdefault(name, {})
        match command:
            case WakeRank():
                self.num_moves += 1
                gpus = self._view.pipelines[name].ranks[command.rank].gpus
                own[_rank(command.rank)] = Slice(
                    name, _rank(command.rank), Use.MOVING, gpus, now_s, epoch=command.epoch
                )
            case SleepRank():
                self.num_moves += 1
                known = own[_rank(command.rank)]
                self._change_use(own, known, Use.MOVING, now_s, command.epoch)
            case GrantGpus(role=role):
                if role not in own:
                    builds = role is Role.ACTOR_INFER or not self._view.pipelines[name].is_built
                    use = Use.BUILDING if builds else Use.TRAINING
                    own[role] = Slice(name, role, use, command.gpus, now_s)
            case StopPipeline():
                self._stop(own, now_s)

    def _stop(self, own: dict[str, Slice], now_s: float) -> None:
        for known in list(own.values()):
            self._change_use(
                own, known, Use.UNHEALTHY if known.gpus & self._view.unhealthy else Use.STOPPING, now_s
            )

    def _awake_use(self, name: str) -> Use:
        pipeline = self._view.pipelines.get(name)
        return Use.SERVING if pipeline is not None and pipeline.demand.is_open else Use.AWAKE

    def _change_use(
        self, own: dict[str, Slice], known: Slice, use: Use, now_s: float, epoch: int = 0
    ) -> None:
        self._end(own, known.holder, now_s)
        own[known.holder] = Slice(
            known.pipeline_id, known.holder, use, known.gpus, now_s, epoch=epoch or known.epoch
        )

    def _end(self, own: dict[str, Slice], holder: str, now_s: float) -> None:
        known = own.pop(holder, None)
        if known is None or known.begin_s == now_s:
            return
        known.end_s = now_s
        self.slices.append(known)
        key = (known.pipeline_id, known.use)
        self.gpu_s[key] = self.gpu_s.get(key, 0.0) + known.gpus.bit_count() * (now_s - known.begin_s)


@cache
def _rank(rank: int) -> str:
    return f"{Role.ACTOR_INFER} {rank}"


HOUR_S = 3600.0


@dataclass(frozen=True, slots=True)
class Share:
    """The rollout GPU time that one pipeline received and was entitled to in one time window.

    Attributes:
        window_s: The nominal window length. The last window may be shorter.
        open_s: How long the pipeline needed rollout GPUs.
        unserved_s: The part of `open_s` without a serving replica.
        had_gpu_s: The GPU seconds received.
        due_gpu_s: The pipeline's weighted fair share of the GPU pool, in GPU seconds.
    """

    begin_s: float
    window_s: float
    pipeline_id: str
    open_s: float
    unserved_s: float
    had_gpu_s: float
    due_gpu_s: float

    @property
    def ratio(self) -> float:
        """The GPU time received divided by the pipeline's fair share of the pool, or infinity if that is 0."""
        return self.had_gpu_s / self.due_gpu_s if self.due_gpu_s else float("inf")


class _Account:
    """One pipeline's received and fair-share GPU time in the current time window.

    The totals run up to `since_s`, and `rates` has the GPU counts that have applied since.
    """

    def __init__(self) -> None:
        self.rates = CLOSED
        self.since_s = self.open_s = self.unserved_s = self.had_gpu_s = self.due_gpu_s = 0.0

    def add_until(self, now_s: float) -> None:
        """Add the GPU time accrued since the last update to the totals."""
        seconds, self.since_s, rates = now_s - self.since_s, now_s, self.rates
        self.open_s += seconds * rates.is_open
        self.unserved_s += seconds * rates.is_unserved
        self.had_gpu_s += seconds * rates.had_gpus
        self.due_gpu_s += seconds * rates.fair_gpus


class Shares:
    """Tracks each pipeline's rollout GPU time against its fair share of a GPU pool.

    Totals are kept per time window of `window_s` seconds, starting at time 0.
    """

    def __init__(
        self, controller: FleetController, specs: list[PipelineSpec], window_s: float = HOUR_S
    ) -> None:
        self.rows: list[Share] = []
        self._window_s = window_s
        self._controller = controller
        self._accounts = {spec.pipeline_id: _Account() for spec in specs}
        self._begin_s = 0.0

    def observe(self, step: FleetStep) -> None:
        """Update each pipeline's received and fair-share GPU time after a GPU pool event."""
        self._close_elapsed_windows(step.now_s)
        for name, rates in self._controller.changed_rates.items():
            account = self._accounts[name]
            account.add_until(step.now_s)
            account.rates = rates

    def close(self, now_s: float) -> None:
        """Close the last time window, which may be partial, at the end of the run."""
        self._close_elapsed_windows(now_s)
        self._end_window(now_s)

    def _close_elapsed_windows(self, now_s: float) -> None:
        while now_s >= self._begin_s + self._window_s:
            self._end_window(self._begin_s + self._window_s)

    def _end_window(self, end_s: float) -> None:
        for name, one in self._accounts.items():
            one.add_until(end_s)
            if one.open_s:
                sums = one.open_s, one.unserved_s, one.had_gpu_s, one.due_gpu_s
                self.rows.append(Share(self._begin_s, self._window_s, name, *sums))
            one.open_s = one.unserved_s = one.had_gpu_s = one.due_gpu_s = 0.0
        self._begin_s = end_s

"""GPU usage of a fleet over time: slices by owner and state, and each pipeline's rollout GPUs against its fair share.

The slices of a GPU never overlap and, with its free time, add up to the elapsed time. They come from the controller's
steps alone, so a record gives the same slices as the run.
"""

from dataclasses import dataclass
from functools import cache

from libra.core.ids import Word
from libra.fleet import events as ev
from libra.fleet.controller import FleetController, FleetStep
from libra.fleet.dues import CLOSED
from libra.fleet.events import Command, GrantGpus, SleepRank, StopPipeline, WakeRank
from libra.fleet.gpus import GpuSet
from libra.fleet.names import Role
from libra.fleet.pipeline import PipelineSpec
from libra.fleet.view import FleetView


class Use(Word):
    """What GPUs are doing. AWAKE: engines that nobody has work for. MOVING: a rank wakes or goes to sleep.

    STOPPING, UNHEALTHY: of a pipeline that was told to stop, in good order or because it has failed.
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
    """These GPUs, from begin_s to end_s. holder: a cluster's role, or a rank as `actor_infer 3`."""

    pipeline_id: str
    holder: str
    use: Use
    gpus: GpuSet
    begin_s: float
    end_s: float = 0.0
    epoch: int = 0


class Timeline:
    """GPU ownership. slices: those that have ended, in that order. gpu_s: by pipeline and use; `""` has the free."""

    def __init__(self, view: FleetView) -> None:
        self.slices: list[Slice] = []
        self.gpu_s: dict[tuple[str, Use], float] = {("", Use.IDLE): 0.0}
        self.num_moves = 0
        self._view = view
        self._open: dict[str, dict[str, Slice]] = {}
        self._free = view.free.bit_count()
        self._free_since_s = 0.0

    def observe(self, step: FleetStep) -> None:
        """Take in a step that the ledger has taken in."""
        if not step.refused:
            self._take_in(step.now_s, step.event)
        for command in step.commands:
            self._obeyed(step.now_s, command)
        free = self._view.free.bit_count()
        if free != self._free:
            self._count_free(step.now_s)
            self._free = free

    def current(self) -> list[Slice]:
        """The slices that have not ended: who holds which GPUs now."""
        return [each for own in self._open.values() for each in own.values()]

    def serving_gpu_s(self, pipeline_id: str, now_s: float) -> float:
        """The GPU time of a pipeline's rollouts so far."""
        serving = [each for each in self._open.get(pipeline_id, {}).values() if each.use is Use.SERVING]
        ended_gpu_s = self.gpu_s.get((pipeline_id, Use.SERVING), 0.0)
        return ended_gpu_s + sum(each.gpus.bit_count() * (now_s - each.begin_s) for each in serving)

    def close(self, now_s: float) -> None:
        """The run has ended."""
        for own in self._open.values():
            for holder in list(own):
                self._end(own, holder, now_s)
        self._count_free(now_s)

    def _count_free(self, now_s: float) -> None:
        self.gpu_s["", Use.IDLE] += self._free * (now_s - self._free_since_s)
        self._free_since_s = now_s

    def _take_in(self, now_s: float, event: ev.FleetEvent) -> None:
        match event:
            case ev.RankAwake() | ev.RankAsleep():
                own, holder = self._open.get(event.pipeline_id, {}), _rank(event.rank)
                known = own.get(holder)
                if known is None or known.epoch != event.epoch:
                    return  # too late
                if isinstance(event, ev.RankAsleep):
                    self._end(own, holder, now_s)
                else:
                    self._use(own, known, self._serving(event.pipeline_id), now_s)
            case ev.DemandOpened() | ev.ProgressReported() | ev.DemandClosed() | ev.DemandPaused():
                use = self._serving(event.pipeline_id)
                own = self._open.get(event.pipeline_id, {})
                other = Use.AWAKE if use is Use.SERVING else Use.SERVING
                for known in [known for known in own.values() if known.use is other]:
                    self._use(own, known, use, now_s)
            case ev.GpusReleased() | ev.RequestCancelled():
                self._end(self._open.get(event.pipeline_id, {}), event.role, now_s)
            case ev.PipelineFailed():  # perhaps while it stops
                self._stop(self._open.get(event.pipeline_id, {}), now_s)
            case ev.PipelineStopped():
                own = self._open.get(event.pipeline_id, {})
                for holder in list(own):
                    self._end(own, holder, now_s)
            case _:
                pass

    def _obeyed(self, now_s: float, command: Command) -> None:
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
                self._use(own, known, Use.MOVING, now_s, command.epoch)
            case GrantGpus(role=role):
                if role not in own:
                    builds = role is Role.ACTOR_INFER or not self._view.pipelines[name].is_built
                    use = Use.BUILDING if builds else Use.TRAINING
                    own[role] = Slice(name, role, use, command.gpus, now_s)
            case StopPipeline():
                self._stop(own, now_s)

    def _stop(self, own: dict[str, Slice], now_s: float) -> None:
        for known in list(own.values()):
            self._use(own, known, Use.UNHEALTHY if known.gpus & self._view.unhealthy else Use.STOPPING, now_s)

    def _serving(self, name: str) -> Use:
        pipeline = self._view.pipelines.get(name)
        return Use.SERVING if pipeline is not None and pipeline.demand.is_open else Use.AWAKE

    def _use(self, own: dict[str, Slice], known: Slice, use: Use, now_s: float, epoch: int = 0) -> None:
        """The same holder does something else from now on."""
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
    """Of one pipeline in one window of window_s, the last of which may have been cut short. open_s: how long it had
    open demand. unserved_s: how long of that no rank served it. had_gpu_s, due_gpu_s: GPU-seconds, see the module.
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
        """1: what was its due. Infinite where nothing was."""
        return self.had_gpu_s / self.due_gpu_s if self.due_gpu_s else float("inf")


class _Account:
    """Sums of one pipeline in the window under way, up to since_s; rates: from then on."""

    def __init__(self) -> None:
        self.rates = CLOSED
        self.since_s = self.open_s = self.unserved_s = self.had_gpu_s = self.due_gpu_s = 0.0

    def add_until(self, now_s: float) -> None:
        """Its rates have held until then."""
        seconds, self.since_s, rates = now_s - self.since_s, now_s, self.rates
        self.open_s += seconds * rates.is_open
        self.unserved_s += seconds * rates.is_unserved
        self.had_gpu_s += seconds * rates.had_gpus
        self.due_gpu_s += seconds * rates.due_gpus


class Shares:
    """Rollout GPUs against the fair share. windows: of `window_s` seconds each, from 0 on."""

    def __init__(
        self, controller: FleetController, specs: list[PipelineSpec], window_s: float = HOUR_S
    ) -> None:
        self.rows: list[Share] = []
        self._window_s = window_s
        self._controller = controller
        self._accounts = {spec.pipeline_id: _Account() for spec in specs}
        self._begin_s = 0.0

    def observe(self, step: FleetStep) -> None:
        """Take in the step that the controller has made last."""
        self._pass(step.now_s)
        for name, rates in self._controller.changed_rates.items():
            account = self._accounts[name]
            account.add_until(step.now_s)
            account.rates = rates

    def close(self, now_s: float) -> None:
        """The run has ended: the last window is as long as it is."""
        self._pass(now_s)
        self._end_window(now_s)

    def _pass(self, now_s: float) -> None:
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

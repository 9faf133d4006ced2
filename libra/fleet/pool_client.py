"""The protocol by which a training run uses a shared GPU pool, in both the simulator and the executor.

For each train step, the run acquires the trainer's GPUs, trains, publishes the weights, syncs the rollout
replicas that are awake, and releases the GPUs. Streaming training acquires them near the end of the rollout,
to accumulate gradients as groups complete.

The run's own controller decides when to train and how to route turns. This module reads that controller's
state and decides what to send to the pool. It never blocks or reads a clock: `PoolPort` supplies time and
timers.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum, auto
from itertools import chain
from math import inf
from typing import Final, Protocol, TypeAlias

from libra.core import events as run
from libra.core.actions import AccumulateGradients, PublishWeights, ResizeTrainer, StartTrainStep, Step
from libra.core.ids import ActionId, Place, ReplicaStatus, Supply
from libra.core.ports import Emit, TrainerPort
from libra.core.views import ClusterView
from libra.fleet import events as ev
from libra.fleet.demand import ToolWaits
from libra.fleet.names import Priority, Role
from libra.fleet.pipeline import PipelineSpec
from libra.fleet.progress import NUM_BUCKETS

Then: TypeAlias = Callable[[], None]

STALLED: Final = "it stalled: nothing is in flight, and its policies start nothing"
"""The failure reason that a stalled pipeline reports to the GPU pool."""

STREAM_TAIL: Final = 1 / 8
"""The fraction of a batch's groups (at least one group) that may be unfinished when a streaming trainer
acquires its GPUs. The trainer keeps the GPUs until the step, so an earlier start would leave them idle for
most of the rollout.
"""


class DemandReporter:
    """Reports a pipeline's need for rollout GPUs (its demand) and its progress to the shared GPU pool.

    Until its last train step starts, the pipeline has demand while any trajectory is active, so the pool is notified
    before the first generation request needs an engine.

    Args:
        tell: Sends an event to the pool.
        serving_gpu_s: Returns the GPU-seconds that the pipeline's rollouts have used so far.
    """

    def __init__(
        self,
        spec: PipelineSpec,
        batch_size: int,
        tell: Callable[[ev.FleetEvent], None],
        serving_gpu_s: Callable[[], float],
    ) -> None:
        self.is_open = False
        self._name, self._num_ranks, self._batch_size = spec.pipeline_id, len(spec.rollout.ranks), batch_size
        self._tell, self._serving_gpu_s = tell, serving_gpu_s
        self._first_gpu_s = serving_gpu_s()
        self._rollout_id = -1
        self._version = -1
        # Counts of ended trajectories: currently, and when the demand opened.
        self._num_ended = self._ended_before = 0
        self._told: tuple[int, int, int] | None = None

    def follow(self, view: ClusterView, total_steps: int) -> None:
        """Report the need for rollout GPUs and the progress to the pool. Call this after every controller step.

        Each new weight version is reported as a new rollout.
        """
        trainer, num_active = view.trainer, view.num_active
        self._num_ended = sum(map(view.count, (Place.FINISHED, Place.TRAINING, Place.TRAINED, Place.DROPPED)))
        if not num_active or trainer.version + trainer.stepping >= total_steps:
            self.close()
            return
        if not self.is_open or trainer.version != self._version:
            self._version = trainer.version
            self.open(max(self._batch_size, num_active))
        completed = self._num_ended - self._ended_before
        target = max(self._batch_size, completed + num_active)
        size = self._batch_size
        report_key = (
            NUM_BUCKETS * completed // size,
            NUM_BUCKETS * target // size,
            min(target - completed, self._num_ranks),
        )
        if report_key != self._told:
            self._told = report_key
            self._tell(ev.ProgressReported(self._name, self._rollout_id, completed, target))

    def open(self, target: int) -> None:
        """Start a new rollout by asking the pool for engines to generate `target` trajectories."""
        gpu_s = self._serving_gpu_s() - self._first_gpu_s
        gpu_s_each = gpu_s / self._num_ended if gpu_s and self._num_ended else 1.0
        self.is_open, self._ended_before, self._told = True, self._num_ended, None
        self._rollout_id += 1
        self._tell(ev.DemandOpened(self._name, self._rollout_id, target, gpu_s_each))

    def close(self) -> None:
        """Notify the pool that the rollout no longer needs GPUs. Do nothing if no demand is open."""
        if self.is_open:
            self.is_open = False
            self._tell(ev.DemandClosed(self._name, self._rollout_id))


class GpuRequests:
    """A builder of a pipeline's GPU request and release events.

    A request's expected duration is that of the last allocation with the same role and priority.
    """

    def __init__(self, name: str, now_s: Callable[[], float]) -> None:
        self._name, self._now_s = name, now_s
        self._held_s: dict[tuple[Role, Priority], float] = {}
        self._holding: dict[Role, tuple[Priority, float]] = {}

    def request(self, role: Role, priority: Priority) -> ev.GpusRequested:
        """Return the event that asks the shared pool for the GPUs of a worker group, such as the trainer."""
        return ev.GpusRequested(self._name, role, priority, self._held_s.get((role, priority), inf))

    def granted(self, role: Role, priority: Priority) -> None:
        """Record that the role's GPUs were granted, and start timing how long they are held."""
        self._holding[role] = priority, self._now_s()

    def release(self, role: Role) -> ev.GpusReleased:
        """Return the event that gives a worker group's GPUs back to the shared pool."""
        priority, since_s = self._holding.pop(role)
        self._held_s[role, priority] = self._now_s() - since_s
        return ev.GpusReleased(self._name, role)


class StepClock(Protocol):
    """The timestamps of one train step in a shared GPU pool, from the start of its rollout to the step's end."""

    demand_s: float
    rolled_out_s: float
    asked_s: float
    granted_s: float
    trained_s: float
    published_s: float
    ended_s: float


@dataclass(frozen=True, slots=True)
class PoolPort:
    """The callbacks that the simulator or executor provides so that a run can use a shared GPU pool.

    Each `Then` argument is a callback, called once when the operation has finished.

    Attributes:
        tell: Send an event to the pool.
        acquire, release: Acquire or release the trainer's GPUs.
        discard: Drop the accumulated gradients.
        times: Return the timestamps of a train step, by number. The first call creates them, and sets the
            rollout's start time, `demand_s`.
        stalled: End the run because it has stalled.
    """

    tell: Callable[[ev.FleetEvent], None]
    now_s: Callable[[], float]
    later: Callable[[float, Then], object]
    serving_gpu_s: Callable[[], float]
    acquire: Callable[[Then], object]
    release: Callable[[Then], object]
    discard: Callable[[Then], object]
    times: Callable[[int], StepClock]
    stalled: Then


class _Hold(Enum):
    """The state of the trainer's claim on its GPUs in the shared pool.

    In `TRAINED`, the train step has finished, but the run's controller has not been notified yet.
    """

    FREE = auto()
    ASKED = auto()
    HELD = auto()
    TRAINED = auto()
    SYNCING = auto()
    RELEASING = auto()


class PoolProtocol:
    """A run's client of the shared GPU pool, which requests rollout GPUs and acquires and releases trainer GPUs.

    The simulator or executor must:

    - call `follow` after every controller step;
    - call `acquire` before the trainer computes;
    - call `trained` before emitting `TrainStepFinished`;
    - wrap its trainer in a `StreamingGate`.
    """

    def __init__(
        self,
        spec: PipelineSpec,
        view: ClusterView,
        port: PoolPort,
        batch_size: int,
        n_samples: int,
        total_steps: int,
        yield_after_s: float | None,
    ) -> None:
        self.demand = DemandReporter(spec, batch_size, port.tell, port.serving_gpu_s)
        self.num_discards = 0
        self._name, self._view, self._port = spec.pipeline_id, view, port
        self._total_steps = total_steps
        num_groups = batch_size // n_samples
        self._stream_from = num_groups - max(1, int(STREAM_TAIL * num_groups))
        self._num_ranks, self._spare_ranks = len(spec.rollout.ranks), spare_ranks(spec)
        self._tool_waits = (
            None if yield_after_s is None else ToolWaits(yield_after_s, port.later, self._pause)
        )
        self._hold = _Hold.FREE
        self._waiting: Then | None = None
        self._streamed_s = 0.0  # The time spent on the currently accumulated gradients.
        self._starving: object | None = None  # Identifies the running starvation timer.
        self._loads: tuple[int, ...] = ()
        self._is_over = False

    def follow(self, step: Step) -> None:
        """Update the pool after a step of the run's controller.

        This reports the need for rollout GPUs, and releases the trainer's GPUs once a weight sync has
        finished.
        """
        event, view = step.event, self._view
        if isinstance(event, run.RunEnding):
            self._is_over, self._starving = True, None
            self.demand.close()
            if self._hold is _Hold.SYNCING:
                self._end_step(view.trainer.version)
            return
        if isinstance(event, run.TrainStepFinished) and self._hold is _Hold.TRAINED:
            self._hold = _Hold.SYNCING
        elif isinstance(event, run.GradientsAccumulated):
            self._streamed_s += event.finished_s - event.started_s
        # Report demand before the release, so that the release wakes the engines.
        self.demand.follow(view, self._total_steps)
        if self._tool_waits is not None:
            self._tool_waits.follow(view)
        if self.demand.is_open:
            self._port.times(view.trainer.version)
        if self._hold is _Hold.SYNCING and not (
            view.trainer.publishing or any(each.loading for each in view.replicas.values())
        ):
            self._end_step(view.trainer.version)
        self._watch_starvation()
        if isinstance(event, run.MetricsSampled) and self.is_stalled():
            self._port.stalled()

    def is_stalled(self) -> bool:
        """Return whether the run is deadlocked: work remains, but nothing is in flight or requesting GPUs.

        Only the pool could move such a run on, and the run has no demand that would make the pool act.
        """
        view = self._view
        if view.num_pending or view.num_active or view.trainer.version >= self._total_steps:
            return False
        return bool(view.groups) if view.source_exhausted else view.supply is Supply.PULL

    def report_loads(self) -> None:
        """Report each replica's in-flight tokens to the pool, if they changed. Sleeping would lose these tokens."""
        tokens, awake = [0] * self._num_ranks, self._awake()
        for trajectory in self._view.trajectories.values():
            if trajectory.replica_id in awake:
                tokens[trajectory.replica_id] += trajectory.prompt_tokens
        if tuple(tokens) != self._loads:
            self._loads = tuple(tokens)
            self._port.tell(ev.RanksSampled(self._name, self._loads))

    def _awake(self) -> set[int]:
        return {rank for rank, each in self._view.replicas.items() if each.status is ReplicaStatus.READY}

    def _pause(self, is_paused: bool) -> None:
        if not self._is_over:
            self._port.tell(ev.DemandPaused(self._name, is_paused))

    @property
    def holds_gpus(self) -> bool:
        """Whether the trainer has been granted its GPUs for the next train step."""
        return self._hold is _Hold.HELD

    def acquire(self, then: Then) -> None:
        """Request the trainer's GPUs, and call `then` once they are granted.

        Every train step makes a new request, so that no pipeline can monopolize the GPUs.
        """
        self._port.times(self._view.trainer.version).rolled_out_s = self._port.now_s()
        if self._hold is _Hold.HELD:
            return then()
        self._waiting = then
        self._request_gpus()

    def _request_gpus(self) -> None:
        if self._hold is not _Hold.FREE or self._waiting is None or self._is_over:
            return
        times, then = self._port.times(self._view.trainer.version), self._waiting

        def granted() -> None:
            self._hold, times.granted_s = _Hold.HELD, self._port.now_s()
            then()

        self._hold, self._waiting, self._streamed_s = _Hold.ASKED, None, 0.0
        times.asked_s = self._port.now_s()
        self._port.acquire(granted)

    def trained(self, version: int, then: Then) -> None:
        """Record that the train step that produces `version` has finished, and call `then`.

        The final step publishes no weights, so it releases the GPUs before calling `then`.
        """
        self._hold = _Hold.TRAINED
        self._port.times(version - 1).trained_s = self._port.now_s()
        if version == self._total_steps:
            self._end_step(version, then)
        else:
            then()

    def _end_step(self, version: int, then: Then = lambda: None) -> None:
        times = self._port.times(version - 1)
        # Set `ended_s` now, because stopping the run may cancel the release.
        times.published_s = times.ended_s = self._port.now_s()

        def released() -> None:
            times.ended_s = self._port.now_s()
            self._released()
            then()

        self._hold = _Hold.RELEASING
        self._port.release(released)

    def _released(self) -> None:
        self._hold = _Hold.FREE
        self._request_gpus()

    def may_stream(self) -> bool:
        """Return whether the trainer may accumulate gradients before the batch is complete.

        It may if it already has its GPUs, or if the batch is nearly complete and a replica on other GPUs is
        awake to finish it.
        """
        if self._hold is _Hold.HELD:
            return True
        return len(self._view.complete_groups) >= self._stream_from and bool(
            self._spare_ranks & self._awake()
        )

    def discard(self) -> None:
        """Drop an idle trainer's accumulated gradients and release its GPUs. Do nothing if it has no GPUs."""
        if self._hold is _Hold.HELD:
            self._hold = _Hold.RELEASING
            self.num_discards += 1
            self._port.discard(self._release_discarded)

    def _release_discarded(self) -> None:
        self._port.release(self._released)

    def _watch_starvation(self) -> None:
        """Start a timer to release an idle trainer's GPUs if its job has no rollout replica awake.

        A streaming trainer accumulates gradients as samples arrive, and keeps its GPUs while it waits for
        more. Two jobs deadlock if each one's trainer occupies the GPUs that the other's rollout needs.

        The timer runs for as long as the accumulated gradients took to compute. If it fires, they are
        discarded. A later call cancels it if the trainer is busy, has released its GPUs or has a replica
        awake.
        """
        trainer = self._view.trainer
        if self._hold is not _Hold.HELD or trainer.stepping or trainer.accumulating or self._awake():
            self._starving = None
        elif self._starving is None:
            timer = self._starving = object()
            self._port.later(self._streamed_s, lambda: self.discard() if self._starving is timer else None)


def spare_ranks(spec: PipelineSpec) -> set[int]:
    """Return the indices of the rollout replicas that share no GPU with the pipeline's own trainer."""
    train = spec.clusters[Role.ACTOR_TRAIN].gpus
    return {rank for rank, gpus in enumerate(spec.rollout.ranks) if not gpus & train}


class StreamingGate:
    """A trainer wrapper that delays streaming training, so that shared GPUs are not taken too early.

    Until the batch is nearly complete, a request to accumulate gradients is reported as finished but only
    queued. The next accumulation that runs, or the train step, computes the queued work. It also recomputes
    any gradients that were discarded to free the GPUs.

    Args:
        now_s: Returns the time on the run's own clock.
    """

    def __init__(
        self, trainer: TrainerPort, protocol: PoolProtocol, emit: Emit, now_s: Callable[[], float]
    ) -> None:
        self._trainer, self._protocol, self._emit, self._now_s = trainer, protocol, emit, now_s
        self._parts: list[AccumulateGradients] = []  # The accumulations requested for the next step.
        # `num_discards` when parts were last sent to the trainer, and the number of parts sent by then.
        self._computed = (0, 0)

    def _uncomputed_parts(self) -> list[AccumulateGradients]:
        num_discards, num_parts = self._computed
        return self._parts[num_parts if num_discards == self._protocol.num_discards else 0 :]

    def accumulate(self, action_id: ActionId, action: AccumulateGradients) -> None:
        """Queue the action's groups, and compute all queued gradients if the trainer may use its GPUs now.

        An action without groups discards the queue and the accumulated gradients.
        """
        self._parts.append(action)
        if not action.group_ids:
            self._parts, self._computed = [], (0, 0)
            self._protocol.discard()
        elif self._protocol.may_stream():
            missing = self._uncomputed_parts()
            self._computed = (self._protocol.num_discards, len(self._parts))
            group_ids = tuple(chain(*(part.group_ids for part in missing)))
            tokens = tuple(chain(*(part.trajectory_tokens for part in missing)))
            merged = replace(action, group_ids=group_ids, trajectory_tokens=tokens)
            return self._trainer.accumulate(action_id, merged)
        now_s = self._now_s()
        self._emit(run.GradientsAccumulated(action_id, now_s, now_s))

    def start_step(self, action_id: ActionId, action: StartTrainStep) -> None:
        """Start a train step, adding the queued trajectories whose gradients are still missing."""
        tokens = tuple(
            chain(*(part.trajectory_tokens for part in self._uncomputed_parts()), action.trajectory_tokens)
        )
        self._parts, self._computed = [], (0, 0)
        self._trainer.start_step(action_id, replace(action, trajectory_tokens=tokens))

    def publish(self, action_id: ActionId, action: PublishWeights) -> None:
        self._trainer.publish(action_id, action)

    def resize(self, action_id: ActionId, action: ResizeTrainer) -> None:
        self._trainer.resize(action_id, action)

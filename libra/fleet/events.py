"""The events that pipelines send to a shared GPU pool, and the commands that the pool sends back.

A sleep or wake command has a serial number, its `epoch`. The pipeline responds with an event of the same
epoch, or with `PipelineFailed`. Responses with an old epoch are ignored.

Pipelines report GPUs as free (`RankAsleep`, `GpusReleased`, `PipelineStopped`) only after checking GPU
memory, never on an engine's response alone.
"""

from math import inf
from typing import Final, TypeAlias

from libra.core.value import value
from libra.fleet.demand import DEMAND_UNIT
from libra.fleet.names import Priority, Role
from libra.fleet.pipeline import GpuSet, PipelineSpec


@value
class PipelineRegistered:
    """A pipeline (an RL job) has passed validation to join the GPU pool. Repeating the same spec has no effect."""

    spec: PipelineSpec


@value
class PipelineAdmitted:
    """A registered pipeline may start requesting GPUs. Repeating the event has no effect."""

    pipeline_id: str


@value
class PipelineClosed:
    """A pipeline has finished or should end, so the pool withdraws its requests and orders it to stop."""

    pipeline_id: str
    reason: str = "closed"


@value
class PipelineStopped:
    """All of a pipeline's processes have exited, and its GPUs are free."""

    pipeline_id: str


@value
class PipelineFailed:
    """A pipeline has failed, so the pool stops it and lets no other pipeline use its GPUs until it has exited."""

    pipeline_id: str
    reason: str


@value
class GpusRequested:
    """A request for all GPUs of one role of a pipeline, such as its trainer, which `GrantGpus` fulfills.

    Attributes:
        priority: Any priority except `GENERATION`.
        expected_s: How long the GPUs will be held, or infinity if unknown.
    """

    pipeline_id: str
    role: Role
    priority: Priority
    expected_s: float = inf


@value
class RequestCancelled:
    """A pipeline has withdrawn a GPU request. Any GPUs granted in the meantime are unused, and return to the pool."""

    pipeline_id: str
    role: Role


@value
class GpusReleased:
    """A pipeline has released the GPUs of one role, such as its trainer.

    The rollout role (`actor_infer`) releases its GPUs after initialization, once its engines are built and
    asleep.

    Attributes:
        then: An optional GPU request, made atomically with the release.
    """

    pipeline_id: str
    role: Role
    then: GpusRequested | None = None


@value
class DemandOpened:
    """A pipeline is about to start a rollout of `target` trajectories, and needs GPUs for it.

    Attributes:
        rollout_id: A number that increases with each rollout.
    """

    pipeline_id: str
    rollout_id: int
    target: int
    gpu_s_each: float = 1.0
    unit: str = DEMAND_UNIT


@value
class ProgressReported:
    """A pipeline's report to the GPU pool of how many of a rollout's trajectories are complete.

    Duplicate, late and reordered reports are harmless.
    """

    pipeline_id: str
    rollout_id: int
    completed: int
    target: int
    unit: str = DEMAND_UNIT


@value
class DemandClosed:
    """A pipeline needs no rollout GPUs until it opens its next rollout."""

    pipeline_id: str
    rollout_id: int


@value
class DemandPaused:
    """An event reporting that a job has paused or resumed its demand for rollout GPUs.

    A job needs no rollout GPUs while all its trajectories wait for tools.

    Attributes:
        is_paused: True for a pause, and false for a resumption.
    """

    pipeline_id: str
    is_paused: bool = True


@value
class RanksSampled:
    """A poll of the in-flight tokens on each rollout replica, which would be lost if the replica slept."""

    pipeline_id: str
    inflight_tokens: tuple[int, ...]


@value
class Heartbeat:
    """A signal that a pipeline is alive. Most of its other messages also count as heartbeats."""

    pipeline_id: str


@value
class RankAsleep:
    """The acknowledgment of `SleepRank`: a rollout replica is asleep and its GPUs are free."""

    pipeline_id: str
    rank: int
    epoch: int


@value
class RankAwake:
    """The acknowledgment of `WakeRank`: a rollout replica is serving the latest published weights."""

    pipeline_id: str
    rank: int
    epoch: int


@value
class Tick:
    """A timer event, sent at the time that the controller requested in `FleetStep.look_again_s`."""


FleetEvent: TypeAlias = (
    PipelineRegistered
    | PipelineAdmitted
    | PipelineClosed
    | PipelineStopped
    | PipelineFailed
    | GpusRequested
    | RequestCancelled
    | GpusReleased
    | DemandOpened
    | ProgressReported
    | DemandClosed
    | DemandPaused
    | RanksSampled
    | Heartbeat
    | RankAsleep
    | RankAwake
    | Tick
)

QUIET: Final = frozenset({Heartbeat, RanksSampled, PipelineRegistered})
"""The event types that should never change the GPU allocation."""
ANSWERS: Final = frozenset({RankAsleep, RankAwake, Tick})
"""The event types that result from the pool's own commands and timers, and carry no new demand."""


@value
class SleepRank:
    """A command to put a rollout replica to sleep, acknowledged by `RankAsleep`.

    The pipeline stops routing to the replica, aborts or drains its requests, frees its memory and verifies
    that it is free.
    """

    pipeline_id: str
    rank: int
    epoch: int
    reason: str


@value
class WakeRank:
    """A command to wake a rollout replica, acknowledged by `RankAwake`.

    The pipeline allocates memory, loads the latest published weights, and then routes requests to the
    replica.
    """

    pipeline_id: str
    rank: int
    epoch: int
    reason: str


@value
class GrantGpus:
    """A grant of the requested GPUs to one role of a pipeline, which owns them until it sends `GpusReleased`."""

    pipeline_id: str
    role: Role
    gpus: GpuSet
    epoch: int


@value
class StopPipeline:
    """A command to terminate all of a pipeline's processes, acknowledged by `PipelineStopped`."""

    pipeline_id: str
    reason: str


Command: TypeAlias = SleepRank | WakeRank | GrantGpus | StopPipeline

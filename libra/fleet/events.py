"""The messages between a pool and its pipelines: events come in, commands go out.

A command is answered by an event of the same epoch or by `PipelineFailed`. An answer with an old epoch is ignored.
Drivers report GPUs as free (`RankAsleep`, `GpusReleased`, `PipelineStopped`) only after reading their memory, not on
an engine's reply alone.
"""

from math import inf
from typing import Final, TypeAlias

from libra.core.value import value
from libra.fleet.demand import DEMAND_UNIT
from libra.fleet.gpus import GpuSet
from libra.fleet.names import Priority, Role
from libra.fleet.pipeline import PipelineSpec


@value
class PipelineRegistered:
    """It exists and has been checked (`libra.fleet.registration`). Again with the same spec: no effect."""

    spec: PipelineSpec


@value
class PipelineAdmitted:
    """From now on its requests are heard. Again: no effect."""

    pipeline_id: str


@value
class PipelineClosed:
    """It is over, or is to be: its requests are withdrawn, and it is told to stop."""

    pipeline_id: str
    reason: str = "closed"


@value
class PipelineStopped:
    """All of its processes are gone and their GPUs are free."""

    pipeline_id: str


@value
class PipelineFailed:
    """Something of it broke: it is quarantined, and its GPUs with it until it has stopped."""

    pipeline_id: str
    reason: str


@value
class GpusRequested:
    """A cluster wants all of its GPUs, at any priority but GENERATION. Ends as `GrantGpus`.

    expected_s: how long it will hold them, where that is known.
    """

    pipeline_id: str
    role: Role
    priority: Priority
    expected_s: float = inf


@value
class RequestCancelled:
    """Nobody waits for these GPUs any more. If they have been granted meanwhile, nobody has used them."""

    pipeline_id: str
    role: Role


@value
class GpusReleased:
    """A cluster has given back its GPUs, and, in the same breath, asks for those of another where `then` says so.

    Both or neither. After `actor_infer` at INITIALIZATION its engines exist, asleep.
    """

    pipeline_id: str
    role: Role
    then: GpusRequested | None = None


@value
class DemandOpened:
    """A rollout is about to be dispatched. rollout_id: rises from rollout to rollout."""

    pipeline_id: str
    rollout_id: int
    target: int
    gpu_s_each: float = 1.0
    unit: str = DEMAND_UNIT


@value
class ProgressReported:
    """So many trajectories of a rollout are there. Repeated, late and reordered reports do no harm."""

    pipeline_id: str
    rollout_id: int
    completed: int
    target: int
    unit: str = DEMAND_UNIT


@value
class DemandClosed:
    """Nothing more is wanted until the next signal."""

    pipeline_id: str
    rollout_id: int


@value
class DemandPaused:
    """All trajectories of an open rollout wait for tools, so it wants no GPUs; or, if not `is_paused`, again."""

    pipeline_id: str
    is_paused: bool = True


@value
class RanksSampled:
    """Tokens in flight on each rank, as polled: what would be lost if it went to sleep."""

    pipeline_id: str
    inflight_tokens: tuple[int, ...]


@value
class Heartbeat:
    """The pipeline lives. So does one that sends anything else."""

    pipeline_id: str


@value
class RankAsleep:
    """Answers `SleepRank`."""

    pipeline_id: str
    rank: int
    epoch: int


@value
class RankAwake:
    """Answers `WakeRank`: it serves the newest published weights."""

    pipeline_id: str
    rank: int
    epoch: int


@value
class Tick:
    """The time that `FleetStep.look_again_s` named has come."""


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
"""Events after which nobody should have other GPUs than before."""
ANSWERS: Final = frozenset({RankAsleep, RankAwake, Tick})
"""Events that come of the pool's own commands, and say nothing of what anybody wants."""


@value
class SleepRank:
    """Close its routing, abort or drain, free its memory, make sure of that. Ends as `RankAsleep`."""

    pipeline_id: str
    rank: int
    epoch: int
    reason: str


@value
class WakeRank:
    """Take memory, load the newest published weights, then open its routing. Ends as `RankAwake`."""

    pipeline_id: str
    rank: int
    epoch: int
    reason: str


@value
class GrantGpus:
    """The GPUs that a cluster asked for are free and its own. Ends as `GpusReleased`."""

    pipeline_id: str
    role: Role
    gpus: GpuSet
    epoch: int


@value
class StopPipeline:
    """End all of its processes. Ends as `PipelineStopped`."""

    pipeline_id: str
    reason: str


Command: TypeAlias = SleepRank | WakeRank | GrantGpus | StopPipeline

"""The GPU allocator interface: a read-only view of the shared pool, and the plan that is returned.

The pool's ledger validates a whole plan before applying any of it. Sets of GPUs and of ranks (rollout
replicas) are bit masks (`libra.fleet.pipeline`).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final, Protocol

from libra.core.ids import Word
from libra.core.value import value
from libra.fleet.names import Priority, Role
from libra.fleet.pipeline import NO_GPUS, GpuSet, PipelineSpec


@dataclass(frozen=True, slots=True)
class Move:
    """One item of a GPU allocation plan: a rollout replica (rank) to wake or put to sleep, with a reason."""

    pipeline_id: str
    rank: int
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Grant:
    """One item of a GPU allocation plan: a waiting all-or-nothing GPU request to grant, with a reason."""

    cluster_id: str
    reason: str = ""


@value
class FleetPlan:
    """An allocator's decision: the rollout replicas to put to sleep or wake, and the GPU requests to grant.

    Wakes and grants may use GPUs that are free, draining or freed by `sleep`. Each takes effect once all its
    GPUs are free.

    Attributes:
        look_again_s: When to call the allocator again even without an event, or infinity for never.
    """

    sleep: tuple[Move, ...] = ()
    wake: tuple[Move, ...] = ()
    grant: tuple[Grant, ...] = ()
    look_again_s: float = inf

    def __bool__(self) -> bool:
        """Return whether the plan contains any sleep, wake or grant."""
        return bool(self.sleep or self.wake or self.grant)


NO_CHANGE: Final = FleetPlan()


class PlanRefused(AssertionError):
    """An error for an invalid allocation plan, which indicates an allocator bug. Nothing was applied.

    Attributes:
        number: The broken rule, as listed in `libra.fleet.ledger`.
    """

    def __init__(self, number: int, message: str) -> None:
        super().__init__(f"F{number}: {message}")
        self.number = number


class RankState(Word):
    """The lifecycle state of a rollout replica (rank) in a shared GPU pool.

    The cycle is asleep -> (promised ->) loading -> active -> draining -> asleep. A `PROMISED` replica will
    wake once all its GPUs are free, and can be put back to sleep at no cost.
    """

    ASLEEP = "asleep"
    PROMISED = "promised"
    LOADING = "loading"
    ACTIVE = "active"
    DRAINING = "draining"


class GangState(Word):
    """The state of an all-or-nothing request for specific GPUs."""

    WAITING = "waiting"
    PROMISED = "promised"
    HELD = "held"


class DemandView(Protocol):
    """A read-only view of how many trajectories a pipeline still needs (`libra.fleet.demand.Demand`)."""

    @property
    def is_open(self) -> bool: ...
    @property
    def rollout_id(self) -> int: ...
    @property
    def target(self) -> int: ...
    @property
    def completed(self) -> int: ...
    @property
    def remaining(self) -> int: ...
    @property
    def remaining_gpu_s(self) -> float: ...
    @property
    def gpu_s_each(self) -> float: ...
    @property
    def reported(self) -> bool: ...
    @property
    def served(self) -> bool: ...


class RankView(Protocol):
    """A read-only view of one rollout replica (rank).

    Attributes:
        since_s: When it entered its current state.
        inflight_tokens: The tokens lost if it goes to sleep, as last polled.
    """

    @property
    def gpus(self) -> GpuSet: ...
    @property
    def state(self) -> RankState: ...
    @property
    def since_s(self) -> float: ...
    @property
    def inflight_tokens(self) -> int: ...


class PipelineView(Protocol):
    """A read-only view of an admitted pipeline that is not stopping, and of its rollout replicas (ranks).

    Attributes:
        is_built: Whether its engines exist, so that its replicas can wake.
        asleep, promised, loading, active, draining: The replicas in each state, as bit masks.
        serving_gpus: The GPUs of active replicas.
        revocable_gpus: The GPUs of active and promised replicas, which a plan may put to sleep.
        gpus: The GPUs of all its replicas.
        gang_gpus: The GPUs of its other roles, such as training.
        changed_s: When a replica last changed state.
        num_moves: The number of such changes.
        unserved_since_s: Since when it has needed rollout GPUs without an active replica, or infinity.
        revision: A counter that increases whenever an event or plan changes the pipeline.
    """

    @property
    def spec(self) -> PipelineSpec: ...
    @property
    def tp(self) -> int: ...
    @property
    def is_built(self) -> bool: ...
    @property
    def demand(self) -> DemandView: ...
    @property
    def ranks(self) -> Sequence[RankView]: ...
    @property
    def asleep(self) -> int: ...
    @property
    def promised(self) -> int: ...
    @property
    def loading(self) -> int: ...
    @property
    def active(self) -> int: ...
    @property
    def draining(self) -> int: ...
    @property
    def serving_gpus(self) -> GpuSet: ...
    @property
    def revocable_gpus(self) -> GpuSet: ...
    @property
    def gpus(self) -> GpuSet: ...
    @property
    def gang_gpus(self) -> GpuSet: ...
    @property
    def changed_s(self) -> float: ...
    @property
    def unserved_since_s(self) -> float: ...
    @property
    def num_moves(self) -> int: ...
    @property
    def revision(self) -> int: ...


class GangView(Protocol):
    """A read-only view of an all-or-nothing request for specific GPUs, such as a trainer's.

    Attributes:
        since_s: When it entered its current state.
        expected_s: How long it is expected to hold the GPUs, or infinity if unknown.
    """

    @property
    def cluster_id(self) -> str: ...
    @property
    def pipeline_id(self) -> str: ...
    @property
    def role(self) -> Role: ...
    @property
    def priority(self) -> Priority: ...
    @property
    def gpus(self) -> GpuSet: ...
    @property
    def state(self) -> GangState: ...
    @property
    def requested_s(self) -> float: ...
    @property
    def since_s(self) -> float: ...
    @property
    def expected_s(self) -> float: ...


class FleetView(Protocol):
    """A read-only view of a GPU pool shared by several RL pipelines. GPU sets are bit masks.

    Attributes:
        free: The GPUs on which no pipeline holds memory.
        draining: The GPUs of rollout replicas that are going to sleep.
        promised: The free or draining GPUs that a plan has already assigned. They can be reassigned only by
            putting the recipient replica back to sleep.
        stopping: The GPUs of pipelines that were ordered to stop.
        unhealthy: The stopping GPUs whose pipeline has failed or is unresponsive, and may not free them
            itself.
        pipelines: The admitted pipelines that are not stopping, in order of admission.
        gangs: The all-or-nothing GPU requests by cluster id, in request order.
        owed_gpu_s: The GPU-seconds by which each pipeline is behind its fair share
            (`libra.fleet.fair_shares.Deficits`). Every change creates a new mapping.
        news: The accepted events since the last non-empty plan, excluding `events.QUIET` and `events.ANSWERS`.
        revision: A counter of changes that may affect an allocator's decision. Passing time does not count,
            nor does a replica vacating promised GPUs. Progress does not count while a pipeline has more
            trajectories left than awake replicas.
    """

    @property
    def now_s(self) -> float: ...
    @property
    def all_gpus(self) -> GpuSet: ...
    @property
    def free(self) -> GpuSet: ...
    @property
    def draining(self) -> GpuSet: ...
    @property
    def promised(self) -> GpuSet: ...
    @property
    def stopping(self) -> GpuSet: ...
    @property
    def unhealthy(self) -> GpuSet: ...
    @property
    def pipelines(self) -> Mapping[str, PipelineView]: ...
    @property
    def gangs(self) -> Mapping[str, GangView]: ...
    @property
    def owed_gpu_s(self) -> Mapping[str, float]: ...
    @property
    def news(self) -> int: ...
    @property
    def revision(self) -> int: ...


class Allocator(Protocol):
    """The interface of an algorithm that divides a shared GPU pool among pipelines.

    Plans must depend only on the view. Internal state may only serve as a cache.
    """

    def decide(self, view: FleetView) -> FleetPlan:
        """Return the allocation changes to make now, or `NO_CHANGE`."""
        ...


def rank_gpus(view: FleetView, pipeline_id: str, rank: int) -> GpuSet:
    """Return a rollout replica's GPUs, or an empty set if the replica or its pipeline does not exist."""
    pipeline = view.pipelines.get(pipeline_id)
    return pipeline.ranks[rank].gpus if pipeline is not None and 0 <= rank < len(pipeline.ranks) else NO_GPUS

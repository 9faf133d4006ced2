"""The ledger of a shared GPU pool, which tracks each GPU's current and next owner.

A rank is a rollout replica, which is *draining* while it goes to sleep. A gang is an all-or-nothing request
for specific GPUs, such as a trainer's. `recount` verifies invariants 1 to 3 in tests and debug runs:

1. Every GPU is free or has one owner: a loading, serving or draining rank, a gang, or a stopping pipeline.
   The GPU is unhealthy if that pipeline has failed.
2. A rank holds all of its GPUs or none. A gang holds exactly those it requested.
3. GPUs that a plan assigns are promised to one recipient, and handed over once all are free. Draining GPUs
   become free only when their memory is confirmed released.
4. A rejected plan or request changes nothing.

An allocator's plan is rejected unless it meets these rules:

F1  A rank or gang occurs at most once.
F2  All specified pipelines, ranks and waiting gangs exist. Only engines that are built may wake.
F3  Only active or promised ranks go to sleep, and only sleeping ranks wake.
F4  Assigned GPUs are free, draining or freed by the same plan, and not already promised.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Final, TypeAlias

from libra.core.errors import UserError
from libra.fleet.demand import Demand
from libra.fleet.events import (
    Command,
    GpusReleased,
    GpusRequested,
    GrantGpus,
    RankAsleep,
    RankAwake,
    SleepRank,
    WakeRank,
)
from libra.fleet.fair_shares import Deficits
from libra.fleet.names import Priority, Role, cluster_id
from libra.fleet.pipeline import NO_GPUS, GpuSet, PipelineSpec, gpu_ids
from libra.fleet.view import FleetPlan, FleetView, GangState, Move, PlanRefused, RankState, RankView

_ACTIVE: Final = RankState.ACTIVE  # Cached, because enum member lookup is slow (see `Word`).

_WITH_MEMORY: Final = (RankState.LOADING, RankState.ACTIVE, RankState.DRAINING)
"""The states in which a rollout replica occupies its GPUs."""
_REVOCABLE: Final = (RankState.ACTIVE, RankState.PROMISED)
"""The states from which an allocation plan may put a rollout replica to sleep."""


@dataclass(slots=True)
class Rank:
    """The mutable state of one rollout replica (rank), which allocators read as a `RankView`.

    Attributes:
        epoch: The sequence number of its last wake or sleep command.
        deadline_s: When that command must be acknowledged.
    """

    index: int
    gpus: GpuSet
    state: RankState = RankState.ASLEEP
    since_s: float = 0.0
    inflight_tokens: int = 0
    epoch: int = 0
    deadline_s: float = inf


@dataclass(slots=True)
class Gang:
    """The mutable state of an all-or-nothing GPU request, which allocators read as a `GangView`."""

    pipeline_id: str
    role: Role
    priority: Priority
    gpus: GpuSet
    requested_s: float
    expected_s: float = inf
    state: GangState = GangState.WAITING
    since_s: float = 0.0
    epoch: int = 0

    @property
    def cluster_id(self) -> str:
        """The id of the worker group that made the request, `<pipeline_id>_<role>`."""
        return cluster_id(self.pipeline_id, self.role)


@dataclass(slots=True)
class Pipeline:
    """The mutable state of one pipeline in the GPU pool, which allocators read as a `PipelineView`.

    Attributes:
        seen_s: The time of its last message.
    """

    spec: PipelineSpec
    tp: int
    ranks: list[Rank]
    seen_s: float
    gpus: GpuSet = NO_GPUS
    gang_gpus: GpuSet = NO_GPUS
    changed_s: float = 0.0
    is_built: bool = False
    demand: Demand = field(default_factory=Demand)
    asleep: int = 0
    promised: int = 0
    loading: int = 0
    active: int = 0
    draining: int = 0
    serving_gpus: GpuSet = NO_GPUS
    revocable_gpus: GpuSet = NO_GPUS
    unserved_since_s: float = inf
    num_moves: int = 0
    revision: int = 0

    @classmethod
    def of(cls, spec: PipelineSpec, now_s: float) -> "Pipeline":
        """Create the state of a new pipeline, with all rollout replicas asleep."""
        ranks = [Rank(index, gpus, since_s=now_s) for index, gpus in enumerate(spec.rollout.ranks)]
        gang_gpus = NO_GPUS
        for role, cluster in spec.clusters.items():
            gang_gpus |= cluster.gpus if role is not Role.ACTOR_INFER else NO_GPUS
        return cls(
            spec,
            spec.rollout.tp,
            ranks,
            now_s,
            gpus=spec.rollout.gpus,
            gang_gpus=gang_gpus,
            changed_s=now_s,
            asleep=(1 << len(ranks)) - 1,
        )

    def move(self, rank: Rank, state: RankState, now_s: float) -> None:
        """Move a rollout replica to `state`: asleep, promised, loading, active or draining.

        This also updates the job's set of replicas in each state, its sets of serving and revocable GPUs (all
        bit masks), and the change counters that tell allocators to refresh their caches.
        """
        bit = 1 << rank.index
        before = rank.state
        rank.state, rank.since_s = state, now_s
        self.changed_s = now_s
        self.num_moves += 1
        setattr(self, before, getattr(self, before) ^ bit)
        setattr(self, state, getattr(self, state) | bit)
        if before is _ACTIVE or state is _ACTIVE:
            self.serving_gpus ^= rank.gpus
        if (before in _REVOCABLE) != (state in _REVOCABLE):
            self.revocable_gpus ^= rank.gpus
        self.note_service(now_s)

    def note_service(self, now_s: float) -> None:
        """Record whether the pipeline is waiting for a serving replica, and since when.

        Call this after any change to its replicas or its need for GPUs. It also increments `revision`.
        """
        self.revision += 1
        if self.active:
            self.demand.served = True
        if self.active or not self.demand.is_open:
            self.unserved_since_s = inf
        elif self.unserved_since_s == inf:
            self.unserved_since_s = now_s

    def recount(self) -> None:
        """Assert that the cached bit masks match the states of the individual replicas."""
        for state in RankState:
            ranks = sum(1 << rank.index for rank in self.ranks if rank.state is state)
            assert ranks == getattr(self, state), f"{self.spec.pipeline_id}: ranks that are {state}"
        serving_gpus = sum(rank.gpus for rank in self.ranks if rank.state is RankState.ACTIVE)
        assert serving_gpus == self.serving_gpus, f"{self.spec.pipeline_id}: GPUs of active ranks"
        revocable_gpus = sum(rank.gpus for rank in self.ranks if rank.state in _REVOCABLE)
        assert revocable_gpus == self.revocable_gpus, f"{self.spec.pipeline_id}: GPUs that a plan may take"

    @property
    def gpus_with_memory(self) -> GpuSet:
        """The GPUs of the replicas that are loading, serving or draining."""
        return sum(rank.gpus for rank in self.ranks if rank.state in _WITH_MEMORY)


def _check_plan(ledger: FleetView, plan: FleetPlan) -> None:
    """Raise `PlanRefused` if an allocation plan is invalid for the pool's current state."""
    named = [(move.pipeline_id, move.rank) for move in (*plan.sleep, *plan.wake)]
    clusters = [grant.cluster_id for grant in plan.grant]
    if len(set(named)) < len(named) or len(set(clusters)) < len(clusters):
        raise PlanRefused(1, f"a rank or cluster occurs twice in {plan}")
    available = (ledger.free | ledger.draining) & ~ledger.promised
    for move in plan.sleep:
        rank = _rank(ledger, move)
        if rank.state not in _REVOCABLE:
            raise PlanRefused(3, f"{move} is {rank.state} and cannot go to sleep")
        available |= rank.gpus
    for grant in plan.grant:
        gang = ledger.gangs.get(grant.cluster_id)
        if gang is None or gang.state is not GangState.WAITING:
            raise PlanRefused(2, f"{grant}: no such request is waiting")
        available = _take(available, gang.gpus, grant)
    for move in plan.wake:
        rank = _rank(ledger, move)
        if rank.state is not RankState.ASLEEP:
            raise PlanRefused(3, f"{move} is {rank.state} and cannot wake")
        if not ledger.pipelines[move.pipeline_id].is_built:
            raise PlanRefused(2, f"{move}: its engines do not exist yet")
        available = _take(available, rank.gpus, move)


def _rank(ledger: FleetView, move: Move) -> RankView:
    pipeline = ledger.pipelines.get(move.pipeline_id)
    if pipeline is None or not 0 <= move.rank < len(pipeline.ranks):
        raise PlanRefused(2, f"{move}: there is no such rank")
    return pipeline.ranks[move.rank]


def _take(available: GpuSet, gpus: GpuSet, taker: object) -> GpuSet:
    if gpus & ~available:
        raise PlanRefused(4, f"{taker}: GPUs {gpu_ids(gpus & ~available)} are not available")
    return available & ~gpus


def _check_request(ledger: FleetView, event: GpusRequested, *, released: Role | None = None) -> None:
    """Raise `UserError` if a pipeline's GPU request is invalid.

    Args:
        released: A role that releases its GPUs atomically with this request.
    """
    what = f"request of {event.pipeline_id}_{event.role}"
    pipeline = ledger.pipelines.get(event.pipeline_id)
    if pipeline is None:
        raise UserError(f"{what}: no pipeline of that name is admitted; register and admit it first")
    if event.role not in pipeline.spec.clusters:
        raise UserError(f"{what}: the pipeline was registered without this cluster")
    if event.priority is Priority.GENERATION:
        raise UserError(f"{what}: GPUs for generation come with open demand; open demand instead")
    if event.role is Role.ACTOR_INFER and (
        event.priority is not Priority.INITIALIZATION or pipeline.is_built
    ):
        raise UserError(f"{what}: its engines get all GPUs only once, to be built, at INITIALIZATION")
    gang = ledger.gangs.get(cluster_id(event.pipeline_id, event.role))
    if gang is None or event.role is released:
        return
    if gang.priority is not event.priority:
        raise UserError(
            f"{what}: it has asked at {gang.priority.name} already, now at {event.priority.name}; release first"
        )
    if gang.state is not GangState.HELD:
        raise UserError(f"{what}: it is already waiting")


def _check_release(ledger: FleetView, event: GpusReleased) -> None:
    """Raise `UserError` if a GPU release, or its optional follow-up GPU request, is invalid."""
    what = f"release of {event.pipeline_id}_{event.role}"
    gang = ledger.gangs.get(cluster_id(event.pipeline_id, event.role))
    if gang is None:
        raise UserError(f"{what}: it has no GPUs; it was released already, or never asked")
    if gang.state is not GangState.HELD:
        raise UserError(f"{what}: it still waits for its GPUs; cancel the request instead")
    then = event.then
    if then is not None:
        if (then.role, then.priority) == (event.role, gang.priority):
            raise UserError(f"{what}: it would ask for the same GPUs at the same priority; keep them instead")
        if then.pipeline_id != event.pipeline_id:
            raise UserError(f"{what}: it asks for GPUs of another pipeline, {then.pipeline_id}")
        _check_request(ledger, then, released=event.role)


Commands: TypeAlias = list[Command]


class Ledger:
    """The mutable record of which pipeline holds, or is promised, each GPU of a shared pool.

    Allocators read it as a `libra.fleet.view.FleetView`. The caller keeps `now_s` up to date.
    """

    def __init__(self, num_gpus: int, move_timeout_s: float = inf) -> None:
        self.now_s = 0.0
        self.all_gpus: GpuSet = (1 << num_gpus) - 1
        self.free: GpuSet = self.all_gpus
        self.draining: GpuSet = NO_GPUS
        self.promised: GpuSet = NO_GPUS
        self.stopping: GpuSet = NO_GPUS
        self.unhealthy: GpuSet = NO_GPUS
        self.pipelines: dict[str, Pipeline] = {}
        self.gangs: dict[str, Gang] = {}
        self.leaving: dict[str, GpuSet] = {}  # GPUs still held by stopping pipelines.
        self.news = self.revision = 0
        self._move_timeout_s = move_timeout_s
        self._promises: dict[str | tuple[str, int], Gang | Rank] = {}  # Oldest first.
        self._moving: dict[tuple[str, int], Rank] = {}  # Ranks with an unacknowledged wake or sleep command.
        self._epoch = 0
        self.deficits = Deficits(self)

    @property
    def owed_gpu_s(self) -> Mapping[str, float]:
        """The GPU-seconds by which each pipeline is behind its fair share, as of the last periodic snapshot."""
        return self.deficits.owed_gpu_s(self.now_s)

    # Plans

    def apply(self, plan: FleetPlan) -> Commands:
        """Apply an allocation plan atomically and return the commands to send, or raise `PlanRefused`."""
        _check_plan(self, plan)
        if plan:
            self.news, self.revision = 0, self.revision + 1
        commands: Commands = []
        for move in plan.sleep:
            pipeline = self.pipelines[move.pipeline_id]
            rank = pipeline.ranks[move.rank]
            if rank.state is RankState.PROMISED:
                self._revoke_promise((move.pipeline_id, move.rank), rank)
                continue
            pipeline.move(rank, RankState.DRAINING, self.now_s)
            self.draining |= rank.gpus
            epoch = self._start_move(move.pipeline_id, rank)
            commands.append(SleepRank(move.pipeline_id, move.rank, epoch, move.reason))
        for grant in plan.grant:
            gang = self.gangs[grant.cluster_id]
            gang.state, gang.since_s = GangState.PROMISED, self.now_s
            self._promise(grant.cluster_id, gang)
        for move in plan.wake:
            pipeline = self.pipelines[move.pipeline_id]
            pipeline.move(pipeline.ranks[move.rank], RankState.PROMISED, self.now_s)
            self._promise((move.pipeline_id, move.rank), pipeline.ranks[move.rank])
        return commands + self.keep_promises()

    def keep_promises(self) -> Commands:
        """Hand over GPUs that an earlier plan assigned and that are now free. Return the commands to send."""
        commands: Commands = []
        for key, taker in list(self._promises.items()) if self.promised & self.free else ():
            if taker.gpus & self.free != taker.gpus:
                continue
            del self._promises[key]
            self.free &= ~taker.gpus
            self.promised &= ~taker.gpus
            if isinstance(taker, Gang):
                taker.state, taker.since_s = GangState.HELD, self.now_s
                commands.append(self._issue_grant(taker))
            else:
                pipeline_id, index = key
                self.pipelines[pipeline_id].move(taker, RankState.LOADING, self.now_s)
                epoch = self._start_move(pipeline_id, taker)
                commands.append(WakeRank(pipeline_id, int(index), epoch, "its GPUs are free"))
        return commands

    def _promise(self, key: str | tuple[str, int], taker: Gang | Rank) -> None:
        self._promises[key] = taker
        self.promised |= taker.gpus

    def _revoke_promise(self, key: str | tuple[str, int], taker: Gang | Rank) -> None:
        del self._promises[key]
        self.promised &= ~taker.gpus
        if isinstance(taker, Gang):
            taker.state, taker.since_s = GangState.WAITING, self.now_s
        else:
            self.pipelines[key[0]].move(taker, RankState.ASLEEP, self.now_s)

    def _start_move(self, pipeline_id: str, rank: Rank) -> int:
        self._epoch += 1
        rank.epoch, rank.deadline_s = self._epoch, self.now_s + self._move_timeout_s
        self._moving[pipeline_id, rank.index] = rank
        return self._epoch

    def _issue_grant(self, gang: Gang) -> GrantGpus:
        self._epoch += 1
        gang.epoch = self._epoch
        return GrantGpus(gang.pipeline_id, gang.role, gang.gpus, gang.epoch)

    # Ranks

    def rank_asleep(self, event: RankAsleep) -> bool:
        """Mark a rollout replica as asleep and free its GPUs. Return False and do nothing if `event` is stale."""
        return self._finish_move(event, RankState.DRAINING, RankState.ASLEEP)

    def rank_awake(self, event: RankAwake) -> bool:
        """Mark a rollout replica as serving. Return False and do nothing if `event` is stale."""
        return self._finish_move(event, RankState.LOADING, RankState.ACTIVE)

    def _finish_move(self, event: RankAsleep | RankAwake, before: RankState, after: RankState) -> bool:
        rank = self._moving.get((event.pipeline_id, event.rank))
        if rank is None or rank.epoch != event.epoch or rank.state is not before:
            return False
        del self._moving[event.pipeline_id, event.rank]
        rank.deadline_s = inf
        self.pipelines[event.pipeline_id].move(rank, after, self.now_s)
        if after is RankState.ASLEEP:
            rank.inflight_tokens = 0
            self.draining &= ~rank.gpus
            self.free |= rank.gpus
        return True

    def overdue(self) -> Iterator[tuple[str, int]]:
        """Yield (pipeline id, rank) for each replica that has missed its deadline to wake or sleep."""
        return (key for key, rank in self._moving.items() if rank.deadline_s <= self.now_s)

    @property
    def next_deadline_s(self) -> float:
        """The earliest deadline of a pending wake or sleep command, or infinity if there is none."""
        # All commands have the same timeout, so the oldest expires first.
        return next(iter(self._moving.values())).deadline_s if self._moving else inf

    # Gangs

    def request(self, event: GpusRequested) -> Commands:
        """Queue a GPU request, or resend the grant if the requester already holds the GPUs.

        Raises:
            UserError: If the request is invalid.
        """
        _check_request(self, event)
        cluster = cluster_id(event.pipeline_id, event.role)
        known = self.gangs.get(cluster)
        if known is not None:
            return [GrantGpus(known.pipeline_id, known.role, known.gpus, known.epoch)]
        gpus = self.pipelines[event.pipeline_id].spec.clusters[event.role].gpus
        gang = Gang(event.pipeline_id, event.role, event.priority, gpus, self.now_s, event.expected_s)
        gang.since_s = self.now_s
        self.gangs[cluster] = gang
        return []

    def release(self, event: GpusReleased) -> Commands:
        """Free a worker group's GPUs and queue any follow-up request. Raise `UserError` if either is invalid."""
        _check_release(self, event)
        self._remove_gang(self.gangs[cluster_id(event.pipeline_id, event.role)])
        if event.role is Role.ACTOR_INFER:
            self.pipelines[event.pipeline_id].is_built = True
        return [] if event.then is None else self.request(event.then)

    def cancel(self, pipeline_id: str, role: Role) -> None:
        """Cancel a worker group's GPU request and free any GPUs it holds, which must not be in use.

        Raises:
            UserError: If there is no request.
        """
        gang = self.gangs.get(cluster_id(pipeline_id, role))
        if gang is None:
            raise UserError(f"cancel {pipeline_id}_{role}: it has asked for no GPUs")
        self._remove_gang(gang)

    def _remove_gang(self, gang: Gang) -> None:
        if gang.state is GangState.PROMISED:
            self._revoke_promise(gang.cluster_id, gang)
        elif gang.state is GangState.HELD:
            self.free |= gang.gpus
        del self.gangs[gang.cluster_id]

    # Stopping pipelines

    def leave(self, pipeline_id: str) -> None:
        """Start removing a pipeline that was ordered to stop.

        It keeps its GPUs until `left` confirms its exit. Pending handovers of GPUs to or from it are
        cancelled.
        """
        pipeline = self.pipelines[pipeline_id]
        for key, taker in list(self._promises.items()):
            if isinstance(taker, Rank) and key[0] == pipeline_id:
                self._revoke_promise(key, taker)
        gpus = pipeline.gpus_with_memory
        for gang in [gang for gang in self.gangs.values() if gang.pipeline_id == pipeline_id]:
            if gang.state is GangState.HELD:
                gpus |= gang.gpus
                del self.gangs[gang.cluster_id]
            else:
                self._remove_gang(gang)
        del self.pipelines[pipeline_id]
        for key in [key for key in self._moving if key[0] == pipeline_id]:
            del self._moving[key]
        self.draining &= ~gpus
        self.leaving[pipeline_id] = gpus
        self.stopping |= gpus
        for key, taker in list(self._promises.items()):
            if taker.gpus & gpus:
                self._revoke_promise(key, taker)

    def quarantine(self, pipeline_id: str) -> None:
        """Mark a failed pipeline's GPUs as unhealthy until it has finished stopping."""
        self.unhealthy |= self.leaving.get(pipeline_id, NO_GPUS)

    def left(self, pipeline_id: str) -> None:
        """Free all GPUs of a pipeline that has finished stopping. Do nothing if it was not stopping."""
        gpus = self.leaving.pop(pipeline_id, NO_GPUS)
        self.free |= gpus
        self.stopping &= ~gpus
        self.unhealthy &= ~gpus

    # Checks

    def recount(self) -> None:
        """Recompute GPU ownership, promises and replica states from scratch, and assert they are consistent."""
        for pipeline in self.pipelines.values():
            pipeline.recount()
        owners = [(f"{name} rank {rank.index}", rank.gpus) for name, pipeline in self.pipelines.items()
                  for rank in pipeline.ranks if rank.state in _WITH_MEMORY]  # fmt: skip
        owners += [
            (gang.cluster_id, gang.gpus) for gang in self.gangs.values() if gang.state is GangState.HELD
        ]
        owners += list(self.leaving.items())
        seen = self.free
        for owner, gpus in owners:
            assert not seen & gpus, f"{owner} has GPUs {gpu_ids(seen & gpus)}, which are free or another's"
            seen |= gpus
        assert seen == self.all_gpus, (
            f"nobody has GPUs {gpu_ids(self.all_gpus & ~seen)}, and they are not free"
        )
        assert not self.promised & ~(self.free | self.draining), "promised GPUs are neither free nor draining"
        assert self.stopping == sum(self.leaving.values()), "GPUs of those that stop are counted wrongly"
        assert not self.unhealthy & ~self.stopping, "GPUs are unhealthy that no failed pipeline has"
        promised = NO_GPUS
        for taker in self._promises.values():
            assert not promised & taker.gpus, f"GPUs {gpu_ids(promised & taker.gpus)} are promised twice"
            promised |= taker.gpus
        assert promised == self.promised, "what is promised is counted wrongly"

"""What the ledger refuses, before anything changes: requests in one line for their user, plans by a numbered rule.

F1  A rank, or a cluster, occurs once in a plan.
F2  A plan names pipelines, ranks and waiting gangs that exist; only engines that are built wake.
F3  Only active or promised ranks go to sleep, only sleeping ones wake.
F4  Who wakes or is granted gets GPUs that are free, draining or freed by the same plan, and promised to nobody else.
"""

from libra.errors import UserError
from libra.fleet.events import GpusReleased, GpusRequested
from libra.fleet.gpus import GpuSet, gpu_ids
from libra.fleet.names import Priority, Role, cluster_id
from libra.fleet.plan import FleetPlan, Move, PlanRefused
from libra.fleet.state import REVOCABLE
from libra.fleet.view import FleetView, GangState, RankState, RankView


def check_plan(ledger: FleetView, plan: FleetPlan) -> None:
    """Raises PlanRefused."""
    named = [(move.pipeline_id, move.rank) for move in (*plan.sleep, *plan.wake)]
    clusters = [grant.cluster_id for grant in plan.grant]
    if len(set(named)) < len(named) or len(set(clusters)) < len(clusters):
        raise PlanRefused(1, f"a rank or cluster occurs twice in {plan}")
    available = (ledger.free | ledger.draining) & ~ledger.promised
    for move in plan.sleep:
        rank = _rank(ledger, move)
        if rank.state not in REVOCABLE:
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
        raise PlanRefused(4, f"{taker}: GPUs {gpu_ids(gpus & ~available)} are not to be had")
    return available & ~gpus


def check_request(ledger: FleetView, event: GpusRequested, *, released: Role | None = None) -> None:
    """Raises UserError. released: the cluster that gives back its GPUs in the same breath."""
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
        raise UserError(f"{what}: it waits already")


def check_release(ledger: FleetView, event: GpusReleased) -> None:
    """Raises UserError."""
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
        check_request(ledger, then, released=event.role)

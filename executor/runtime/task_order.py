"""Builds the order in which a run takes its tasks."""

from executor.backend.source import MixOrder, TaskOrder
from executor.startup.plan import RunPlan
from executor.storage.checkpoints import Progress
from libra.core.views import ClusterView
from libra.job.workload import mixer_of
from libra.workloads.mix import source_seed


def task_order(plan: RunPlan, view: ClusterView, progress: Progress) -> TaskOrder | MixOrder:
    """Return the run's order of tasks. For a mix, `progress` then keeps each source's place."""
    seed, orders = plan.resolved.experiment.seed, list[TaskOrder]()
    for name, own in plan.sources().items():
        shuffles = own.workload.shuffle and not plan.config.playback
        own_seed = (source_seed(seed, name) if name else seed) if shuffles else None
        orders.append(TaskOrder(len(own.environment.tasks), own_seed, own.workload.max_prompts or None))
    if (mixer := mixer_of(plan.resolved, view, progress.source_trained)) is None:
        return orders[0]
    progress.begin_mix(len(orders))
    return MixOrder(orders, mixer)

"""Resolution of replica counts and trainer sizes that scale with the cluster.

`max_count` in `heterogeneous_rollout.instances` becomes as many replicas as fit beside the trainer.
`train_gpus: {at_least: N}` becomes the GPUs that the replicas leave free.
"""

from math import lcm, prod

from libra.config.schema import InstanceConfig
from libra.job.spec.sections import InstanceSpec
from libra.job.spec.spec import Spec


def expand_max_counts(spec: Spec) -> None:
    """Give each entry of the replicas its count, and a trainer sized with `at_least` the remaining GPUs.

    Earlier entries get GPUs first. Each entry keeps at least one replica, so that the job's checks reject a
    cluster that is too small.
    """
    experiment, rollout = spec.experiment, spec.experiment.heterogeneous_rollout
    entries = [each for each in rollout.instances or () if isinstance(each, InstanceSpec)]
    free_gpus = spec.cluster.num_gpus - (0 if experiment.colocate else spec.train_gpus or 0)
    free_gpus -= sum(each.tp * each.dp * each.counted().count for each in entries if not each.max_count)
    counted: list[InstanceConfig] = []
    for entry in entries:
        count = 0
        if entry.max_count:
            count = max(1, min(entry.max_count, free_gpus // (entry.tp * entry.dp)))
            free_gpus -= count * entry.tp * entry.dp
        counted.append(entry.counted(count))
    if counted:
        rollout.instances = tuple(counted)
    if isinstance(experiment.train_gpus, dict):
        least = experiment.train_gpus["at_least"]
        experiment.train_gpus = _grown_trainer(spec, least, free_gpus) if counted else least


def _grown_trainer(spec: Spec, least: int, free_gpus: int) -> int:
    """Return the trainer's size after it has taken as many free GPUs as its layout allows."""
    trainer, planner = spec.experiment.trainer, spec.experiment.global_resource_planner
    is_pinned = (
        planner.force_train_gpus or planner.fixed_train_gpus or planner.runtime_training_pool_target_gpus
    )
    if trainer.train_dp_size or is_pinned or spec.experiment.colocate:
        return least
    sizes = (trainer.train_tp_size, trainer.train_pp_size, trainer.train_cp_size)
    unit = lcm(least, prod(max(1, size or 1) for size in sizes))
    return max(least, (least + free_gpus) // unit * unit)

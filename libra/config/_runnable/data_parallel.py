"""What the executor can do with engines that have data-parallel attention."""

from libra.config._launchers import abilities_of
from libra.config.resolve import Resolved
from libra.core.errors import UserError

_ENGINE = "heterogeneous_rollout.engine"


def check_data_parallel(resolved: Resolved) -> None:
    """Raise UserError if a replica has `dp`, and the job has a setting that real engines cannot combine with it."""
    if resolved.experiment.heterogeneous_rollout.attention_dp and (found := dp_obstacle(resolved)):
        raise found


def dp_obstacle(resolved: Resolved) -> UserError | None:
    """Return why the executor could not run this job on engines with `dp`."""
    experiment = resolved.experiment
    engine = experiment.heterogeneous_rollout.engine
    simulated_only = {
        f"{_ENGINE}.speculation.enabled": engine.speculation.enabled,
        f"{_ENGINE}.num_redundant_experts": engine.num_redundant_experts > 0,
        "trainer.lora": experiment.trainer.lora is not None,
    }
    for key, is_set in simulated_only.items():
        if is_set:
            return UserError("is simulated only on engines with dp", key=key, fix="leave out one of the two")
    if not abilities_of(resolved.executor.launcher).starts_engines:
        return UserError(
            "static, but Libra must start engines with dp itself",
            key="executor.launcher",
            fix="set local or slurm",
        )
    return None

"""Checks that the executor supports a job whose engines use data-parallel attention."""

from libra.config.launchers import abilities_of
from libra.core.errors import UserError
from libra.job.resolved import Resolved
from libra.job.runnable.vllm import Installed, has_own_worker_extension

_ENGINE = "heterogeneous_rollout.engine"


def check_data_parallel(resolved: Resolved) -> None:
    """Raise UserError if the job combines data-parallel attention with an unsupported setting."""
    if resolved.experiment.heterogeneous_rollout.attention_dp and (found := dp_obstacle(resolved)):
        raise found


def check_rank_seeds(resolved: Resolved, installed: Installed | None) -> None:
    """Raise UserError if an engine's DP ranks would sample identically because they share a seed.

    Libra cannot seed the ranks separately if the user's worker extension replaces its own.
    """
    executor = resolved.executor
    is_unseeded = resolved.experiment.heterogeneous_rollout.attention_dp and not executor.sampling.seeded
    if (
        is_unseeded
        and installed
        and installed.is_before(0, 32)
        and has_own_worker_extension(executor.engines)
    ):
        raise UserError(
            f"false, but vLLM {installed.version} gives all ranks of an engine one seed, and your "
            "--worker-extension-cls replaces Libra's remedy",
            key="executor.sampling.seeded",
            fix="set true, or use vLLM 0.32 or later",
        )


def dp_obstacle(resolved: Resolved) -> UserError | None:
    """Return the error that prevents this job from running with data-parallel attention, or None."""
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

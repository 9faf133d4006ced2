"""Open an experiment's workload as its run plays it."""

from pathlib import Path

from libra.config.schema import ExperimentConfig
from libra.workloads._shaping.episodes import EpisodeLimits
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.opening import WorkloadConfig, open_workload
from libra.workloads.table import WorkloadSource


def workload_of(
    experiment: ExperimentConfig, base_dir: Path, config: WorkloadConfig | None = None
) -> WorkloadSource:
    """Return the source of the experiment's workload, or of `config` in its place. Raises UserError."""
    trained_groups = experiment.total_steps * (experiment.batch_size // experiment.n_samples)
    return open_workload(
        config or experiment.workload,
        seed=experiment.seed,
        n_samples=experiment.n_samples,
        base_dir=base_dir,
        trained_groups=trained_groups if experiment.training else None,
        episode=episode_limits(experiment),
    )


def episode_limits(experiment: ExperimentConfig) -> EpisodeLimits | None:
    """Return the limits of the experiment's real episodes, if it has any."""
    workload = experiment.workload
    return workload.limits if isinstance(workload, EnvironmentWorkload) else None

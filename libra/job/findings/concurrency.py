"""The number of trajectories that a job's staleness bound lets it have in flight."""

from math import ceil

from libra.config.schema import ExperimentConfig


def staleness_window(experiment: ExperimentConfig) -> int:
    """Return the maximum trajectories in flight, given how far rollout may run ahead of training."""
    return ceil(min(experiment.batches_ahead + 1, experiment.total_steps) * experiment.batch_size)

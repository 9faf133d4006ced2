"""Checks that a job has a trainer and the tasks needed for training and evaluation."""

from libra.config.unchecked import origin_at
from libra.core.errors import UserError
from libra.job.policies.start_ahead import lacks_evaluation_room
from libra.job.resolved import Resolved
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.mix import in_source


def check_tasks(resolved: Resolved) -> None:
    """Raise UserError if the job has no tasks to train on.

    With `executor.playback`, which replays a simulated workload, the job needs trajectory lengths instead.
    """
    for name, job in resolved.sources().items():
        with in_source(name):
            _check_task(job)


def _check_task(resolved: Resolved) -> None:
    workload = resolved.experiment.workload
    if not resolved.executor.playback and not isinstance(workload, EnvironmentWorkload):
        raise UserError(
            f"{workload.kind} gives lengths without texts; to train, take kind: environment, or set "
            "executor.playback: true to play these lengths",
            key="workload.kind",
        )
    if (
        resolved.executor.playback
        and isinstance(workload, EnvironmentWorkload)
        and workload.simulated is None
    ):
        raise UserError(
            "there are no lengths to play; name them in workload.simulated", key="executor.playback"
        )


def require_data(resolved: Resolved) -> None:
    """Raise UserError if a new run would train on generated tasks that the job does not ask for."""
    for name, job in resolved.sources().items():
        if job.spec.needs_data:
            with in_source(name):
                raise job.spec.error(
                    "workload.environment.data_path",
                    "is required; name the data set, or set workload.environment.num_tasks to train on generated "
                    "tasks",
                )


def check_has_trainer(resolved: Resolved) -> None:
    """Raise UserError if the job is rollout-only, with no training GPUs."""
    if not resolved.experiment.training:
        raise UserError(
            "0; a real run trains, so give the trainer at least one GPU (or CPU process)", key="train_gpus"
        )


def check_evaluation(resolved: Resolved) -> None:
    """Raise UserError if evaluation has no tasks, or sandbox prewarming reserves no environments for it."""
    experiment, evaluation = resolved.experiment, resolved.executor.evaluation
    if experiment.start_ahead.enabled and lacks_evaluation_room(experiment, evaluation):
        raise UserError(
            "is 0, but evaluations between train steps open environments too; set it to the number that they "
            "may have",
            place=origin_at(resolved.document, "start_ahead.enabled"),
            key="start_ahead.evaluation_environments",
        )
    if resolved.executor.playback and evaluation.is_on:
        raise UserError(
            "executor.playback has no tasks to evaluate; set its enabled: false", key="executor.evaluation"
        )

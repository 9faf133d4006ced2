"""Words a search's last line, which says how to train its result."""

from typing import Final

from libra.config.tasks.coding import R2EGymConfig
from libra.job.choices import is_chosen
from libra.job.deriving.context import CONTEXT
from libra.job.resolved import Resolved
from libra.job.spec import Spec
from libra.workloads.mix import under_source

_DATA_PATH: Final = "workload.environment.data_path"


def training_sentence(job: Resolved, subject: str) -> str:
    """Return the sentence that says how to train `subject`, with `{}` for its file's path.

    A job that lacks data gets the data to add instead of a command.
    """
    is_cluster = job.experiment.cluster.num_nodes > 1
    for name, source in job.sources().items():
        if missing := _missing_data(source.spec, is_cluster):
            step = under_source(missing, name) if name else missing
            if is_chosen(job.document, CONTEXT):  # The search's files state the context that it assumed.
                step += f". Delete its {CONTEXT}, which then follows from the prompts"
            return f"To train {subject}, {{}} needs data: {step}."
    return f"To train {subject}, run `libra executor {'submit' if is_cluster else 'run'} {{}}`."


def _missing_data(spec: Spec, is_cluster: bool) -> str:
    """Return the step that gives a job data to train on, or "". Generated tasks suffice only on one node."""
    task = spec.task
    if spec.executor.playback or getattr(task, "data_path", "") or (spec.environment and task is None):
        return ""
    if not hasattr(task, "data_path"):
        return "give it a task with data in workload.environment" if is_cluster or task is None else ""
    if spec.asks_for_generated_tasks and not is_cluster:
        return ""
    if isinstance(task, R2EGymConfig):
        backend = ", with backend: apptainer or docker" * (task.backend == "local")
        return f"name R2E-Gym's data set in {_DATA_PATH}{backend}"
    return f"name its data set in {_DATA_PATH}"

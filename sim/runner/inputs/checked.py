"""Checks a job before simulation, and collects the metadata and warnings for its results.

Every result of the job carries these warnings.
"""

from dataclasses import dataclass
from typing import Any

from libra.config.unchecked import has_key
from libra.core.errors import UserError
from libra.job.choices import is_chosen
from libra.job.deriving.model import model_warnings
from libra.job.deriving.table import contradictions
from libra.job.findings.fast_rollouts import unused_draft
from libra.job.findings.idle import layout_warnings
from libra.job.findings.key_effects import unpriced_warnings
from libra.job.findings.statement import job_lines, marks_of
from libra.job.resolved import Resolved
from libra.job.runnable.rules import faults, refusal_warnings, simulated_only
from libra.workloads.mix import about_source, in_source
from libra.workloads.opening import sources_of, trace_of, workload_warnings
from libra.workloads.synthetic import PresetWorkload
from libra.workloads.table import WorkloadSource
from libra.workloads.turn_table import TurnTableSource
from sim.runner.inputs.hosted import hosted_warnings


@dataclass(frozen=True, slots=True)
class Findings:
    """The metadata and warnings from checking a job before simulation.

    Attributes:
        marks: Which config values Libra chose, and which features exist only in simulation. The run's
            manifest stores this under `job`.
    """

    marks: dict[str, Any]
    warnings: list[str]

    def lines(self, resolved: Resolved) -> list[str]:
        """Return a summary of the job in one or two lines."""
        return job_lines([(resolved.tree(), self.marks)])


def findings_of(resolved: Resolved, source: WorkloadSource | None) -> Findings:
    """Check a job against the executor's rules and its workload data, and return the findings.

    Args:
        source: The opened workload, or None to skip the workload checks.

    Raises:
        UserError: If a preset has too few prompts for the job's steps, or the cost of a table's passes is not set.
    """
    experiment = resolved.experiment
    rollout = experiment.heterogeneous_rollout
    warnings: list[str] = []
    parts = {} if source is None else sources_of(source)
    for name, job in resolved.sources().items():
        with in_source(name):
            _check_passes(job, parts.get(name))
        found = workload_warnings(parts[name]) if name in parts else []
        warnings += (about_source(each, name) for each in found)
    check_prompts_last(resolved)
    broken = faults(resolved)
    warnings[:0] = [] if source is None else contradictions(experiment, source, resolved.workload_folder)
    warnings += hosted_warnings(resolved)
    warnings += model_warnings(experiment)
    warnings += unused_draft(rollout.engine.speculation)
    warnings += refusal_warnings(broken)
    warnings += unpriced_warnings(resolved)
    warnings += layout_warnings(resolved)
    return Findings(marks_of(resolved, simulated_only(resolved, broken)), warnings)


def _check_passes(resolved: Resolved, source: WorkloadSource | None) -> None:
    """Raise UserError if the recorded job trained several times on each batch, and the job's costs omit that."""
    trace, key = source and trace_of(source), "cost.train.time_factor"
    is_played = resolved.experiment.training and resolved.experiment.workload.kind == "turns"
    is_open = is_played and not has_key(resolved.document, key)
    if is_open and isinstance(trace, TurnTableSource) and trace.num_passes > 1:
        raise UserError(
            f"is required, because the table's job trained {trace.num_passes} times on each batch",
            key=key,
            fix=f"set it to {trace.num_passes} for that job, or to 1 for a single pass",
        )


def check_prompts_last(resolved: Resolved) -> None:
    """Raise UserError if the user has given `total_steps` and a preset's prompts and epochs, and they conflict."""
    experiment, document = resolved.experiment, resolved.document
    workload, key = experiment.workload, "workload.num_prompts"
    if workload.kind == "environment":
        workload, key = workload.simulated, "workload.simulated.num_prompts"
    if not (experiment.training and isinstance(workload, PresetWorkload)):
        return
    if not (workload.num_prompts and workload.num_epochs):
        return
    needed = experiment.total_steps * (experiment.batch_size // experiment.n_samples)
    is_given = not (document.stored or is_chosen(document, "total_steps") or is_chosen(document, key))
    if is_given and workload.num_prompts * workload.num_epochs < needed:
        epochs = f" in each of {workload.num_epochs} epochs" * (workload.num_epochs > 1)
        raise UserError(
            f"{workload.num_prompts:,}{epochs}, but {experiment.total_steps:,} steps train on {needed:,} prompts",
            place=document.origin(tuple(key.split("."))),
            key=key,
            fix="set it to null for as many as the run needs, or lower total_steps",
        )

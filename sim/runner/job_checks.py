"""Checks a job before simulation, and collects the metadata and warnings for its results.

Every result of the job carries these warnings.

The verl config reader is imported lazily, so other runs do not load it.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np

from libra.config.unchecked import has_key
from libra.core.errors import UserError
from libra.job.choices import is_chosen
from libra.job.deriving.hardware import model_warnings
from libra.job.deriving.table import contradictions
from libra.job.findings.key_effects import unpriced_warnings
from libra.job.findings.statement import job_lines, marks_of
from libra.job.findings.warnings import layout_warnings, unused_draft
from libra.job.resolved import Resolved
from libra.job.runnable.rules import faults, refusal_warnings, simulated_only
from libra.job.workload import workload_of
from libra.workloads.check import overview
from libra.workloads.formats.detect import OWN_FORMAT
from libra.workloads.mix import MixedSource, about_source, in_source
from libra.workloads.opening import known_turns, sources_of, trace_of, workload_notes, workload_warnings
from libra.workloads.parquet import RunWorkload
from libra.workloads.synthetic import PresetWorkload
from libra.workloads.table import WorkloadSource
from libra.workloads.turn_table import TurnTableSource
from sim.backend.config import sim_config, simulated_workload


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
        UserError: If a preset has too few prompts for the job's steps, or a multi-pass trace lacks a time factor.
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
    """Raise UserError if a trace's job made several passes over each batch and `cost.train.time_factor` is unset."""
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
    """Raise UserError if the user's prompt and epoch counts for a preset are too few for their `total_steps`."""
    experiment, document = resolved.experiment, resolved.document
    workload, section = simulated_workload(experiment)
    key = f"{section}.num_prompts"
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


def hosted_notes(resolved: Resolved) -> list[str]:
    """Return the assumptions made in simulating a recorded verl job, if any."""
    if not isinstance(resolved.experiment.workload, RunWorkload):
        return []
    from libra.frameworks import hosted_caveats

    return hosted_caveats.hosted_notes(resolved)


def hosted_warnings(resolved: Resolved) -> list[str]:
    """Return a warning for each difference between the simulated job and the recorded verl job."""
    if not isinstance(resolved.experiment.workload, RunWorkload):
        return []
    from libra.frameworks import hosted_caveats

    return hosted_caveats.hosted_warnings(resolved)


def input_notes(resolved: Resolved, source: WorkloadSource) -> list[str]:
    """Return notes on how the workload was parsed, and what a simulated or real run would truncate."""
    if isinstance(source, MixedSource):
        own = zip(resolved.sources().items(), sources_of(source).values(), strict=True)
        return [about_source(note, name) for (name, job), part in own for note in input_notes(job, part)]
    trace = trace_of(source)
    understood: list[str] = []
    if isinstance(trace, TurnTableSource) and trace.format != OWN_FORMAT:
        understood = overview([trace.turn_data()])
    notes = workload_notes(source)
    if any(getattr(chosen.entry.policy, "prompt_columns", ()) for chosen in resolved.policies.values()):
        notes = [each.replace("columns ignored:", "columns read only as prompt_columns:") for each in notes]
    return [*understood, *notes, *hosted_notes(resolved), *_truncation_notes(resolved, source)]


def opened_workload(resolved: Resolved) -> tuple[WorkloadSource, list[str]]:
    """Open the experiment's workload, and return it with its `input_notes`. May raise UserError."""
    source = workload_of(resolved.experiment, resolved.workload_folder)
    return source, input_notes(resolved, source)


def _truncation_notes(resolved: Resolved, source: WorkloadSource) -> list[str]:
    if (turns := known_turns(source)) is None:
        return []
    output_tokens, latency_s, of = turns
    notes: list[str] = []
    timeout_s, is_own = sim_config(resolved).call_limit_s, resolved.private["sim"].tool_timeout_s is not None
    if count := np.count_nonzero(latency_s > timeout_s):
        notes.append(
            f"{count} tool calls{of}, of up to {latency_s.max():g} s, are cut at "
            f"{'sim' if is_own else 'executor'}.tool_timeout_s={timeout_s:g}; raise it to play them whole"
        )
    if "executor" not in resolved.document.tree or resolved.executor.playback:
        return notes
    real_s = resolved.executor.tool_timeout_s
    if is_own and real_s != timeout_s and (count := np.count_nonzero(latency_s > min(real_s, timeout_s))):
        notes.append(
            f"{count} tool calls{of} end otherwise in a real run, since executor.tool_timeout_s is {real_s:g}; "
            "remove sim.tool_timeout_s"
        )
    limit = resolved.executor.sampling.max_new_tokens
    # Lengths that simulate a training job's episodes are already truncated. Other lengths do not belong to a
    # training job yet.
    if (share := float(np.mean(output_tokens > limit))) >= 0.01:
        notes.append(
            f"{share:.0%} of the turns are simulated whole, but a real run cuts them at "
            f"executor.sampling.max_new_tokens={limit}; raise that, or simulate shorter responses"
        )
    return notes

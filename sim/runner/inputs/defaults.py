"""Opens a job's workload, with notes on how it was read and on what a limit cuts from it."""

import numpy as np

from libra.job.resolved import Resolved
from libra.job.workload import workload_of
from libra.workloads.formats.detect import OWN_FORMAT
from libra.workloads.mix import about_source
from libra.workloads.mixing.parts import MixedSource
from libra.workloads.opening import known_turns, sources_of, trace_of, workload_notes
from libra.workloads.shaping.overview import overview
from libra.workloads.table import WorkloadSource
from libra.workloads.turn_table import TurnTableSource
from sim.backend.tool_timeout import sim_config
from sim.runner.inputs.hosted import hosted_notes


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

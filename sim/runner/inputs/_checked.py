"""Checks a job before simulation, and collects the metadata and warnings for its results.

Every result of the job carries these warnings.
"""

from dataclasses import dataclass
from typing import Any

from libra.config._completion.forms import staleness_warnings
from libra.config._completion.table import contradictions
from libra.config._findings.fast_rollouts import unused_draft
from libra.config._findings.idle import layout_warnings
from libra.config._findings.key_effects import unpriced_warnings
from libra.config._findings.statement import job_lines, marks_of
from libra.config._runnable.rules import faults, refusal_warnings, simulated_only
from libra.config.job.priced_model import model_warnings
from libra.config.resolve import Resolved
from libra.cost.model_config import context_warnings
from libra.workloads.opening import workload_warnings
from libra.workloads.table import WorkloadSource
from sim.runner.inputs._defaults import sync_warnings
from sim.runner.inputs._hosted import hosted_warnings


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
    """
    experiment = resolved.experiment
    rollout = experiment.heterogeneous_rollout
    broken = faults(resolved)
    warnings = [] if source is None else contradictions(experiment, source, resolved.workload_folder)
    warnings += [] if source is None else workload_warnings(source)
    warnings += hosted_warnings(resolved)
    warnings += context_warnings(experiment.model_arch_config, rollout.max_model_len)
    warnings += model_warnings(experiment)
    warnings += unused_draft(rollout.engine.speculation)
    warnings += refusal_warnings(broken)
    warnings += unpriced_warnings(resolved.document)
    if experiment.training and experiment.workload.kind == "environment":
        warnings += staleness_warnings(resolved)
    warnings += sync_warnings(resolved)
    warnings += layout_warnings(resolved)
    return Findings(marks_of(resolved, simulated_only(resolved, broken)), warnings)

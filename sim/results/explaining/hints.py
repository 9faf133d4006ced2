"""Simulates the settings suggested for a bottleneck, and keeps the first that speeds up the job."""

from dataclasses import replace
from typing import Any

from libra.config.reading.tree import Document
from libra.core.errors import UserError
from libra.job.findings.margins import TOO_CLOSE
from libra.job.policies.sections import own_kinds
from libra.record.reader import Run
from libra.record.summary.definitions import headline
from libra.record.summary.duration_text import describe_hours
from sim.results.data.conditions import setting
from sim.results.explaining.bottleneck import Bottleneck
from sim.results.explaining.reruns import baseline, first_prompts, remembered, rerun
from sim.results.judging import judge
from sim.runner.fitted_sizes import OUTSIDE
from sim.runner.measuring import Measurement


def checked(found: Bottleneck, run: Run) -> Bottleneck:
    """Simulate a bottleneck's suggested settings, and return the bottleneck with the outcome added.

    Nothing is simulated for a real run, a run with user-defined policies, or one whose cost model was fitted
    to a recorded run. The same applies if the workload's files are missing.
    """
    is_repeatable = run.manifest.get("cost_methods") and not any(own_kinds(Document(run.config)))
    if not (found.settings and is_repeatable):
        return found
    suggestions = [dict(each) for each in (found.settings, *found.alternatives)]
    try:
        settings, outcome = remembered(run, suggestions, lambda: [*_first_gain(suggestions, run)])
    except (UserError, OSError):
        return found
    return replace(found, settings=settings, alternatives=(), simulated=outcome)


def _first_gain(suggestions: list[dict[str, Any]], run: Run) -> tuple[dict[str, Any], str]:
    """Return the first suggestion that shortens the job and raises its throughput, and what it gains."""
    if (before := baseline(run)).error:
        raise UserError(before.error)
    for settings in suggestions:
        if (after := rerun(run, settings)).error:  # For example, the setting needs too much memory.
            continue
        speed = judge([(before, after)], headline(bool(setting(run, "train_gpus"))))
        if speed.is_gain and judge([(before, after)], "job_hours").is_gain:
            remarks = [
                *_remarks(run, after),
                *[TOO_CLOSE] * speed.is_doubtful,
                *["on other data"] * bool(speed.data),
            ]
            new, old = after.metrics["job_hours"], before.metrics["job_hours"]
            return settings, ", ".join(
                [f"{describe_hours(new)} instead of {describe_hours(old, new)}", *remarks]
            )
    return {}, "Libra simulated the usual remedy, and it gains nothing"


def _remarks(run: Run, after: Measurement) -> list[str]:
    remarks = {
        "estimated": after.is_estimate,
        "for the start of the workload": bool(first_prompts(run)),
        "outside the sizes that the costs were fitted to": any(
            each.startswith(OUTSIDE) for each in after.warnings
        ),
    }
    return [remark for remark, holds in remarks.items() if holds]

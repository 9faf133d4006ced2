"""Puts a study's figures, its job and the differences between its arms into words."""

import json
from collections.abc import Iterable, Mapping
from typing import Any

from libra.core.names import listed
from sim.results.explaining.sweep import arms_by_difference
from sim.results.sweep import SweepResult


def percent(share: float) -> str:
    """Return the size of a share, such as `12 %` for -0.12."""
    return f"{100 * abs(share):.0f} %"


def signed(share: float, digits: int = 0) -> str:
    """Return a change, such as `-12 %` for -0.12."""
    return f"{100 * share:+z.{digits}f} %"


def span(ratios: Iterable[float]) -> str:
    """Return the least and the largest of some ratios, or one of them if they read the same."""
    ordered = sorted(ratios)
    return " to ".join(dict.fromkeys(f"{each:.2f}" for each in (ordered[0], ordered[-1])))


def with_interval(ratio: float, low: float, high: float) -> str:
    """Return a ratio with its interval."""
    return f"{ratio:.2f} ({low:.2f} to {high:.2f})"


def settings_of(settings: Mapping[str, Any]) -> str:
    """Return settings as an experiment file would have them."""
    return listed(f"`{key}: {json.dumps(value)}`" for key, value in settings.items())


def simulated_job(sweep: SweepResult) -> str:
    """Return the sentence on a sweep's hardware, model and workload."""
    return f"The job is {sweep.setup.replace('; ', ', ')}. It is simulated on {sweep.frame['seed'].nunique()} seeds."


def arm_differences(sweep: SweepResult) -> list[str]:
    """Return in what each arm differs from the baseline, as their resolved jobs have it."""
    arms = arms_by_difference(sweep, lambda _axis, point: f"`{point}`")
    return [
        f"{listed(names)} differ{'s' * (len(names) == 1)} from {baseline} {found}."
        for (baseline, found), names in arms.items()
    ]

"""Formats the duration of a whole job as text."""

from collections.abc import Sequence

from libra.record.summary.data_text import Metrics, mean_of


def is_estimate(metrics: Metrics) -> bool:
    """Return whether a run stopped early, so that its main metrics are estimates for the whole job."""
    return metrics.get("is_estimate") == 1


def describe_duration(runs: Sequence[Metrics], work: str) -> str:
    """Say how long a job takes, averaged over its runs. An estimate gets its interval, and is called one.

    Args:
        work: What the job does, such as "500 train steps".
    """
    hours, gpu_hours = (mean_of(runs, name) for name in ("job_hours", "job_gpu_hours"))
    text = f"{work} take {describe_hours(hours)} and {_rounded(gpu_hours)} GPU-hours"
    if not (estimates := [each for each in runs if is_estimate(each)]):
        return text
    low, high = (mean_of(estimates, name) for name in ("job_hours_low", "job_hours_high"))
    scale, unit = _unit(hours)
    steps = mean_of(estimates, "num_train_steps")
    interval = f"{_rounded(low * scale)} to {_rounded(high * scale)} {unit}"
    return f"{text} (estimated from {steps:,.0f} steps; 95 %: {interval})"


def describe_hours(hours: float, beside: float | None = None) -> str:
    """Format a duration, such as "40 s" or "2.46 hours". `beside` a shorter one, it takes the unit of that."""
    scale, unit = _unit(hours if beside is None else min(hours, beside))
    return f"{_rounded(hours * scale)} {unit}"


def _unit(hours: float) -> tuple[float, str]:
    return (1, "hours") if hours >= 1 else (60, "minutes") if hours >= 1 / 30 else (3600, "s")


def _rounded(value: float) -> str:
    return f"{value:,.0f}" if value >= 99.95 else f"{value:.3g}"

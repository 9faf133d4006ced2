"""Formats a run's training data metrics, and the duration of its whole job, as text."""

from collections.abc import Mapping, Sequence
from math import isfinite, nan

from libra.core.averages import mean
from libra.record.summary.metrics import by_source

Metrics = Mapping[str, float]


def describe_data(runs: Sequence[Metrics]) -> str:
    """Describe an experiment's training data, averaged over seeds, or return "" if it lacks the metrics."""
    trained, offered = mean_of(runs, "trained_length_mean"), mean_of(runs, "offered_length_mean")
    if not offered > 0:
        return ""
    against = f"{longer_than(trained / offered - 1)} the {offered:,.0f} offered"
    if unknown := mean_of(runs, "num_unknown_lengths"):
        against = (
            f"and the workload offered at least {offered:,.0f} (a bound, because {unknown:,.0f} samples never "
            "finished)"
        )
    untrained, discarded = mean_of(runs, "num_untrained_prompts"), mean_of(runs, "num_discarded_prompts")
    prompts = untrained + mean_of(runs, "num_trained_prompts")
    return (
        f"trained samples have {trained:,.0f} tokens on average, {against}; {untrained:,.0f} of {prompts:,.0f} "
        f"prompts were not trained by the end ({discarded:,.0f} discarded); mean staleness is "
        f"{mean_of(runs, 'staleness_mean'):.2f}, and {percent(mean_of(runs, 'wasted_share'))} of the generated "
        f"tokens are wasted{_describe_sources(runs)}"
    )


def trained_shares(runs: Sequence[Metrics]) -> dict[str, float]:
    """Return each data source's mean fraction of the trained samples, or {} if there is only one source."""
    shares = [own for run in runs if (own := by_source(run, "trained_share"))]
    names = sorted({name for own in shares for name in own})
    return {name: mean([own.get(name, 0.0) for own in shares]) for name in names}


def _describe_sources(runs: Sequence[Metrics]) -> str:
    parts: list[str] = []
    for name, share in trained_shares(runs).items():
        figures = (
            ("staleness_mean", "staleness {:.2f}", 1),
            ("dropped_share", "{:.0f} % dropped", 100),
            ("trained_length_mean", "{:,.0f} tokens", 1),
            ("reward_mean", "reward {:.2f}", 1),
        )
        values = ((form, scale * mean_of(runs, f"{metric}[{name}]")) for metric, form, scale in figures)
        known = ", ".join(form.format(value) for form, value in values if isfinite(value))
        parts.append(f"{name} {percent(share)} ({known})")
    return f". Trained by source: {'; '.join(parts)}" if parts else ""


def mean_of(runs: Sequence[Metrics], name: str) -> float:
    """Return a metric's mean over the runs that have a finite value for it, or nan."""
    return mean([value for run in runs if isfinite(value := run.get(name, nan))])


def longer_than(change: float) -> str:
    """Format a relative length difference as a phrase, such as "12 % longer than" or "as long as"."""
    if abs(change) < 0.005:
        return "as long as"
    return f"{percent(abs(change))} {'longer' if change > 0 else 'shorter'} than"


def percent(share: float) -> str:
    """Format a fraction as a whole percentage."""
    return f"{100 * share:.0f} %"


def is_estimate(metrics: Metrics) -> bool:
    """Return whether a run stopped early, so that its main metrics are estimates for the whole job."""
    return metrics.get("is_estimate") == 1


def describe_duration(runs: Sequence[Metrics], work: str) -> str:
    """Describe a job's duration and GPU-hours, averaged over runs, with a 95 % interval if it is an estimate.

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
    """Format a duration, such as "40 s" or "2.46 hours". If `beside` (hours) is shorter, it decides the unit."""
    scale, unit = _unit(hours if beside is None else min(hours, beside))
    return f"{_rounded(hours * scale)} {unit}"


def _unit(hours: float) -> tuple[float, str]:
    return (1, "hours") if hours >= 1 else (60, "minutes") if hours >= 1 / 30 else (3600, "s")


def _rounded(value: float) -> str:
    return f"{value:,.0f}" if value >= 99.95 else f"{value:.3g}"

"""Puts the metrics of a run's training data into words, for simulated and real runs alike."""

from collections.abc import Mapping, Sequence
from math import isfinite, nan

from libra.core._averages import mean

Metrics = Mapping[str, float]


def describe_data(runs: Sequence[Metrics]) -> str:
    """Describe the training data of one experiment by the means over its seeds; empty if it has no such metrics."""
    trained, offered = mean_of(runs, "trained_length_mean"), mean_of(runs, "offered_length_mean")
    if not offered > 0:
        return ""
    against = f"{longer_than(trained / offered - 1)} the {offered:,.0f} that the workload offered"
    if unknown := mean_of(runs, "num_unknown_lengths"):
        against = (
            f"and the workload offered at least {offered:,.0f} (a bound, because {unknown:,.0f} samples never "
            "finished)"
        )
    untrained, discarded = mean_of(runs, "num_untrained_prompts"), mean_of(runs, "num_discarded_prompts")
    prompts = untrained + mean_of(runs, "num_trained_prompts")
    return (
        f"trained samples have {trained:,.0f} tokens on average, {against}; {untrained:,.0f} of {prompts:,.0f} "
        f"prompts were never trained ({discarded:,.0f} discarded); mean staleness is "
        f"{mean_of(runs, 'staleness_mean'):.2f}, and {percent(mean_of(runs, 'wasted_share'))} of the generated "
        "tokens are wasted"
    )


def mean_of(runs: Sequence[Metrics], name: str) -> float:
    """Return the mean of a metric over the runs that know it, or nan."""
    return mean([value for run in runs if isfinite(value := run.get(name, nan))])


def longer_than(change: float) -> str:
    """Return a relative change of length as the words before what it is compared with."""
    if abs(change) < 0.005:
        return "as long as"
    return f"{percent(abs(change))} {'longer' if change > 0 else 'shorter'} than"


def percent(share: float) -> str:
    """Return a share in whole percent."""
    return f"{100 * share:.0f} %"

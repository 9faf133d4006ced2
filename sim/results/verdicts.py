"""Measures how a variant's training data differs from its baseline's, and names the outcome of a comparison."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import nan
from typing import Any, Final, Literal, TypeAlias, cast

from libra.record.summary.data_text import (
    Metrics,
    longer_than,
    mean_of,
    percent,
    trained_shares,
)
from libra.record.summary.sources import by_source
from sim.results.data.conditions import played_workload
from sim.results.data.unused import same_outcome
from sim.results.stats import Verdict

LENGTH_TOLERANCE: Final = 0.03
"""The relative difference in mean trained sample length up to which two variants count as training on the
same data.
"""
DISCARD_TOLERANCE: Final = 0.02
"""The difference in the fraction of discarded prompts up to which two variants count as training on the same data."""
SHARE_TOLERANCE: Final = 0.03
"""The difference in a data source's fraction of trained samples up to which two data mixes count as the same."""
MARGIN_PERCENT: Final = 1.0
"""The smallest difference that justifies a policy. It is also roughly the accuracy of a calibrated cost model."""
NEGLIGIBLE_PERCENT: Final = 0.05
"""The threshold below which a difference prints as 0.0 %, even though its interval may exclude zero."""

Outcome: TypeAlias = Literal["won", "tied", "lost", "undecided"]


@dataclass(frozen=True, slots=True)
class DataDifference:
    """How a variant's training data differs from the baseline's, averaged over seeds.

    An instance is truthy if any difference exceeds its tolerance.

    Attributes:
        length: The relative difference in mean trained sample length.
        discarded: The fraction of prompts that the variant permanently discarded.
        baseline_discarded: The same fraction for the baseline.
        source: The data source whose fraction of the trained samples differs most.
        share: That source's fraction in the variant.
        baseline_share: That source's fraction in the baseline.
    """

    length: float
    discarded: float
    baseline_discarded: float
    source: str = ""
    share: float = 0.0
    baseline_share: float = 0.0

    @classmethod
    def of(cls, pairs: Sequence[tuple[Metrics, Metrics]]) -> "DataDifference":
        """Compute the difference in training data from each seed's (baseline, variant) metrics.

        A seed is skipped if either run trained on nothing.
        """
        known = [pair for pair in pairs if all(each.get("trained_length_mean", nan) > 0 for each in pair)]
        if not known:
            return cls(nan, nan, nan)
        bases, arms = zip(*known, strict=True)
        base_tokens, arm_tokens = (mean_of(runs, "trained_length_mean") for runs in (bases, arms))
        lengths = arm_tokens / base_tokens - 1
        return cls(lengths, discarded_share(arms), discarded_share(bases), *_most_shifted(arms, bases))

    @property
    def _shares_differ(self) -> bool:
        return abs(self.share - self.baseline_share) > SHARE_TOLERANCE

    @property
    def _discards_differ(self) -> bool:
        return abs(self.discarded - self.baseline_discarded) > DISCARD_TOLERANCE

    def __bool__(self) -> bool:
        return abs(self.length) > LENGTH_TOLERANCE or self._discards_differ or self._shares_differ

    def qualified(self, verdict: Verdict) -> Verdict:
        """Append ", other data" to a "better" or "worse" verdict if the variants trained on different data."""
        return cast(Verdict, f"{verdict}, other data") if self and verdict in ("better", "worse") else verdict

    def brief(self) -> str:
        """Return a short plot label for the difference in training data, or "" if it is within tolerance."""
        text = f"length {100 * self.length:+z.0f} %"
        if self._discards_differ:
            text += f", {percent(self.discarded)} of prompts discarded"
        if self._shares_differ:
            text += f", {percent(self.share)} {self.source}"
        return text if self else ""

    def __str__(self) -> str:
        text = f"its trained samples are {longer_than(self.length)} the baseline's"
        if self._discards_differ:
            text += f", and it discards {percent(self.discarded)} of the prompts against "
            text += percent(self.baseline_discarded)
        if self._shares_differ:
            text += f", and {percent(self.share)} of them are from {self.source} against "
            text += percent(self.baseline_share)
        return text


def _most_shifted(arms: Sequence[Metrics], bases: Sequence[Metrics]) -> tuple[str, float, float]:
    """Return the data source whose share of trained samples changes most, and its share in both variants."""
    ours, theirs = trained_shares(arms), trained_shares(bases)
    if not (ours and theirs):  # A run with a single source does not record its name.
        return "", 0.0, 0.0
    shares = [(name, ours.get(name, 0.0), theirs.get(name, 0.0)) for name in sorted({*ours, *theirs})]
    # If two sources shift equally, report the one that loses share.
    return max(shares, key=lambda each: (round(abs(each[1] - each[2]), 9), each[2] - each[1]))


def seeds_are_copies(pairs: Sequence[tuple[Metrics, Metrics]]) -> bool:
    """Return whether there are several seeds, but the seed had no effect on either variant's results.

    Args:
        pairs: The two variants' metrics for each seed.
    """
    return len(pairs) > 1 and all(all(map(same_outcome, pairs[0], pair)) for pair in pairs[1:])


def copies_warning(workload: Mapping[str, Any]) -> str:
    """Return a warning that all seeds gave the same run, with advice on making them differ.

    Args:
        workload: The `workload` section of the config.
    """
    played = played_workload(workload)
    fix = "use a workload with more, and more varied, prompts"
    if played.get("order") == "file":
        section = "workload" if played is workload else "workload.simulated"
        fix = f"to draw from the trace by seed, set {section}.order: sample"
    elif played.get("path"):
        fix = "use a trace with more prompts and without arrival times, or a preset"
    return f"every seed gave the same run, so there is no interval and no verdict; {fix}"


def is_negligible(verdict: Verdict, change_percent: float) -> bool:
    """Return whether a difference is consistent across seeds but too small for a search to claim."""
    return verdict != "undecided" and abs(change_percent) < NEGLIGIBLE_PERCENT


def outcome_of(verdict: Verdict, change_percent: float, half_width_percent: float) -> Outcome:
    """Classify a comparison of two policies as won, tied, lost or undecided (see `sim.results.wins`)."""
    if verdict == "equal" or (abs(change_percent) < MARGIN_PERCENT and half_width_percent <= MARGIN_PERCENT):
        return "tied"
    if abs(change_percent) >= MARGIN_PERCENT and verdict in ("better", "worse"):
        return "won" if verdict == "better" else "lost"
    return "undecided"


def discarded_share(runs: Sequence[Metrics]) -> float:
    """Return the discarded prompts as a fraction of all prompts that were trained on or discarded."""
    discarded = mean_of(runs, "num_discarded_prompts")
    return discarded / (discarded + mean_of(runs, "num_trained_prompts"))


def distortion(metrics: Metrics) -> float:
    """Return a score for how biased a run's training data is. Values up to 1 are acceptable.

    Three measures are each divided by their tolerance: sample length bias, prompt discard rate and shift in
    data source mix. The score is the largest, or NaN if nothing was trained.
    """
    if not metrics.get("num_trained", nan) > 0:
        return nan
    started = by_source(metrics, "started_share")
    shifts = (abs(share - started[name]) for name, share in by_source(metrics, "trained_share").items())
    return max(
        abs(metrics["length_bias"]) / LENGTH_TOLERANCE,
        discarded_share([metrics]) / DISCARD_TOLERANCE,
        max(shifts, default=0.0) / SHARE_TOLERANCE,
    )


def distorts_more(given: Metrics, found: Metrics) -> bool:
    """Return whether the training data of run `found` is noticeably more biased than that of `given`.

    The two runs' data must differ beyond the tolerances. Bias is measured against the samples that the
    workload offered.
    """
    return bool(DataDifference.of([(given, found)])) and not distortion(found) <= distortion(given)


def benchmark_distortion(length_bias: float, untrained: float) -> tuple[float, bool]:
    """Return the benchmark's score for training data bias, and whether the data counts as unbiased.

    Args:
        length_bias: The relative deviation of the trained samples' mean length from the workload's.
        untrained: The fraction of samples never trained on. Any such sample counts as bias, because every
            method gets the same samples and steps.
    """
    return abs(length_bias) + untrained, bool(abs(length_bias) <= LENGTH_TOLERANCE and untrained <= 0)

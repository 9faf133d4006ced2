"""Decides verdicts and distortion for sweeps, searches and the benchmark.

A comparison begins with the statistical verdict of `sim.results.stats`. Seeds that repeat one run count as one seed.
Unequal work voids the verdict, a difference that the uncertain costs could undo is too close to call, and a gain
or loss that comes with other training data says so.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import nan
from typing import Any, Final, Literal, TypeAlias, cast

from libra.config._findings.margins import TOO_CLOSE
from libra.record._summary.data_text import (
    Metrics,
    compared_length,
    longer_than,
    mean_of,
    percent,
    trained_shares,
)
from libra.record._summary.sources import by_source
from sim.results._data.conditions import played_workload
from sim.results._data.unused import same_outcome
from sim.results.stats import DECIDED, PairedDifference, Verdict

LENGTH_TOLERANCE: Final = 0.03
"""Arms whose trained lengths differ by less train on the same data."""
DISCARD_TOLERANCE: Final = 0.02
"""The same for the share of prompts that they discard."""
SHARE_TOLERANCE: Final = 0.03
"""The same for a data source's share of the trained samples."""
MARGIN_PERCENT: Final = 1.0
"""Less than this is no difference worth a policy, and about what a calibrated cost model is good for."""
NEGLIGIBLE_PERCENT: Final = 0.05
"""A smaller difference prints as 0.0 %. Its interval can still exclude zero."""

Outcome: TypeAlias = Literal["won", "tied", "lost", "undecided"]


@dataclass(frozen=True, slots=True)
class DataDifference:
    """An arm against its baseline, as means over seeds. It is true if they train on different data.

    length: the relative difference of the trained samples' mean length. discarded, baseline_discarded: the shares
    of prompts that were given up for good. source: the data source whose trained share differs most, with that
    share in each.
    """

    length: float
    discarded: float
    baseline_discarded: float
    source: str = ""
    share: float = 0.0
    baseline_share: float = 0.0

    @classmethod
    def of(cls, pairs: Sequence[tuple[Metrics, Metrics]]) -> "DataDifference":
        """Compare the metrics of baseline and arm, seed by seed. Runs that trained nothing are left out."""
        known = [pair for pair in pairs if all(each.get("trained_length_mean", nan) > 0 for each in pair)]
        if not known:
            return cls(nan, nan, nan)
        bases, arms = zip(*known, strict=True)
        length = compared_length([*bases, *arms])
        base_tokens, arm_tokens = (mean_of(runs, length) for runs in (bases, arms))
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
        """Return the verdict, which is not plainly better or worse if the data differ."""
        return cast(Verdict, f"{verdict}, other data") if self and verdict in ("better", "worse") else verdict

    def brief(self) -> str:
        """Return the difference in a few words for a plot, or an empty string if the data are the same."""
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
    """Return the source whose trained share differs most, with its two shares."""
    ours, theirs = trained_shares(arms), trained_shares(bases)
    if not (ours and theirs):  # A run with one source does not name it.
        return "", 0.0, 0.0
    shares = [(name, ours.get(name, 0.0), theirs.get(name, 0.0)) for name in sorted({*ours, *theirs})]
    # Two sources shift by as much, and the one that loses is the news.
    return max(shares, key=lambda each: (round(abs(each[1] - each[2]), 9), each[2] - each[1]))


def seeds_are_copies(pairs: Sequence[tuple[Metrics, Metrics]]) -> bool:
    """Whether there are several seeds, and all gave the same run in both arms. pairs: their metrics, seed by seed."""
    return len(pairs) > 1 and all(all(map(same_outcome, pairs[0], pair)) for pair in pairs[1:])


def as_one_seed(row: PairedDifference) -> PairedDifference:
    """Return a comparison whose seeds are copies as that of one seed, which has no interval and no verdict."""
    verdict = "equal" if row.verdict == "equal" else "undecided"
    return replace(row, low=nan, high=nan, low_percent=nan, high_percent=nan, method="none", verdict=verdict)


def copies_warning(workload: Mapping[str, Any]) -> str:
    """Return why copies give no verdict, and how to get real seeds. workload: that section of the configuration."""
    played = played_workload(workload)
    fix = "use a workload with more, and more varied, prompts"
    if played.get("order") == "file":
        section = "workload" if played is workload else "workload.simulated"
        fix = f"to draw from the trace by seed, set {section}.order: sample"
    elif played.get("path"):
        fix = "use a trace with more prompts and without arrival times, or a preset"
    return f"every seed gave the same run, so there is no interval and no verdict; {fix}"


def final_verdict(
    verdict: Verdict,
    change_percent: float,
    margin_percent: float,
    data: DataDifference | None = None,
    unequal_work: str = "",
) -> tuple[Verdict, str]:
    """Return what a statistical verdict becomes, and the reason if the arms cannot be ranked.

    margin_percent: the difference that the error of the costs could account for.
    unequal_work: the answer of `sim.results.work.unequal_work`.
    """
    if unequal_work:
        return "unequal work", unequal_work
    if verdict in DECIDED and abs(change_percent) < margin_percent:
        return TOO_CLOSE, "its range across the uncertain costs includes 0"
    return data.qualified(verdict) if data else verdict, ""


def is_negligible(verdict: Verdict, change_percent: float) -> bool:
    """Whether the seeds agree on a difference that is too small for a search to claim."""
    return verdict != "undecided" and abs(change_percent) < NEGLIGIBLE_PERCENT


def outcome_of(verdict: Verdict, change_percent: float, half_width_percent: float) -> Outcome:
    """Return how a final verdict counts in the matrix of wins (`sim.results.wins`)."""
    if verdict == "equal" or (abs(change_percent) < MARGIN_PERCENT and half_width_percent <= MARGIN_PERCENT):
        return "tied"
    if abs(change_percent) >= MARGIN_PERCENT and verdict in ("better", "worse"):
        return "won" if verdict == "better" else "lost"
    return "undecided"


def discarded_share(runs: Sequence[Metrics]) -> float:
    """Return the share of discarded prompts among those that were trained or discarded."""
    discarded = mean_of(runs, "num_discarded_prompts")
    return discarded / (discarded + mean_of(runs, "num_trained_prompts"))


def distortion(metrics: Metrics) -> float:
    """Return the largest of a run's length bias, discards and shift of a source, as multiples of their tolerances."""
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
    """Whether a run trains on other data than the given one, and is further from what the workload offered."""
    return bool(DataDifference.of([(given, found)])) and not distortion(found) <= distortion(given)


def benchmark_distortion(length_bias: float, untrained: float) -> tuple[float, bool]:
    """Return the benchmark's distortion, and whether the data count as undistorted.

    untrained: the share of the samples that no step took. Every method gets the same samples and steps, so this share
    has no tolerance.
    """
    return abs(length_bias) + untrained, bool(abs(length_bias) <= LENGTH_TOLERANCE and untrained <= 0)

"""Decides whether a variant of a job beats its baseline. The entry point is `judge`.

The statistical verdict of `sim.results.stats` is refined:

- Seeds that give identical runs count as one seed.
- Variants that did unequal work are not ranked.
- A difference that cost model error could explain is too close to call.
- A gain or loss that comes with different training data is marked as such.

A sweep variant can look faster because it rejects long prompts, drops trajectories or runs out of prompts. No
winner is declared in that case. Variants that drop trajectories are still ranked if they train on equally many, or if
the metric counts only trained tokens. A note says if their data differ.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import hypot, isfinite, nan, sqrt
from statistics import fmean
from typing import Any, Final, Literal, TypeAlias, cast

import numpy as np

from libra.core.asynchrony import stored_batches_ahead
from libra.core.ids import EndReason
from libra.job.findings.margins import TOO_CLOSE, is_timed, least_certain, margin_percent
from libra.migrations.record import with_estimates
from libra.record.reader import Run
from libra.record.summary.definitions import ESTIMATED, HEADLINE_TRAINING
from libra.record.summary.metrics import by_source
from libra.record.summary.text import (
    Metrics,
    is_estimate,
    longer_than,
    mean_of,
    percent,
    trained_shares,
)
from libra.workloads.opening import WorkloadConfig
from libra.workloads.parquet import RunWorkload
from libra.workloads.request_trace import RequestTraceWorkload
from libra.workloads.turn_table import TurnTableWorkload
from sim.results.data.job_differences import same_outcome
from sim.results.data.stored_job import job_of, played_workload
from sim.results.labels import number
from sim.results.stats import DECIDED, Verdict, difference_of_pairs, direction, verdict_of
from sim.runner.measuring import Measurement

LENGTH_TOLERANCE: Final = 0.03
"""The relative difference in mean trained sample length up to which two variants count as training on the
same data.
"""
_DISCARD_TOLERANCE: Final = 0.02
"""The difference in the fraction of discarded prompts up to which two variants count as training on the same data."""
_SHARE_TOLERANCE: Final = 0.03
"""The difference in a data source's fraction of trained samples up to which two data mixes count as the same."""
MARGIN_PERCENT: Final = 1.0
"""The smallest difference that justifies a policy. It is also roughly the accuracy of a calibrated cost model."""
NEGLIGIBLE_PERCENT: Final = 0.05
"""The threshold below which a difference prints as 0.0 %, even though its interval may exclude zero."""

Outcome: TypeAlias = Literal["won", "tied", "lost", "undecided"]

TOLERANCE: Final = 0.01
"""Fractions of lost trajectories within this tolerance count as equal, because the last train step cuts off
each run at a different point.
"""

_WORK_METRIC_PREFIXES: Final = ("num_", "wasted_", "dropped_", "leftover_")
"""Prefixes of the metrics that measure the amount of work itself. These can be compared even if two runs did
unequal work.
"""
_DROP_AWARE_METRICS: Final = ("trained_tokens_per_s", "train_tokens_per_s")
_TOTALS: Final = ("makespan_s", "gpu_time_s")

_CLEAR_PERCENT: Final = 5.0
"""A difference of this size is acted on even if a few noisy seeds cannot confirm it."""

Pairs = Sequence[tuple[Measurement, Measurement]]
"""The baseline's and the variant's measurement on each seed."""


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
        return abs(self.share - self.baseline_share) > _SHARE_TOLERANCE

    @property
    def _discards_differ(self) -> bool:
        return abs(self.discarded - self.baseline_discarded) > _DISCARD_TOLERANCE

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


def copies_warning(workload: WorkloadConfig) -> str:
    """Return a warning that all seeds gave the same run, with advice on making them differ."""
    played = played_workload(workload)
    fix = "use a workload with more, and more varied, prompts"
    if isinstance(played, TurnTableWorkload | RunWorkload) and played.order == "file":
        section = "workload" if played is workload else "workload.simulated"
        fix = f"to draw from the trace by seed, set {section}.order: sample"
    elif isinstance(played, TurnTableWorkload | RunWorkload | RequestTraceWorkload):
        fix = "use a trace with more prompts and without arrival times, or a preset"
    return f"every seed gave the same run, so there is no interval and no verdict; {fix}"


def is_negligible(verdict: Verdict, change_percent: float) -> bool:
    """Return whether a difference is consistent across seeds but too small for a search to claim."""
    return verdict != "undecided" and abs(change_percent) < NEGLIGIBLE_PERCENT


def outcome_of(verdict: Verdict, change_percent: float, half_width_percent: float) -> Outcome:
    """Classify a comparison of two scheduling policies as won, lost, tied (within 1 %) or undecided."""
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

    Three measures are each divided by their tolerance: sample length bias, prompt discard rate and shift in the data
    sources' proportions. The score is the largest, or NaN if nothing was trained.
    """
    if not metrics.get("num_trained", nan) > 0:
        return nan
    started = by_source(metrics, "started_share")
    shifts = (abs(share - started[name]) for name, share in by_source(metrics, "trained_share").items())
    return max(
        abs(metrics["length_bias"]) / LENGTH_TOLERANCE,
        discarded_share([metrics]) / _DISCARD_TOLERANCE,
        max(shifts, default=0.0) / _SHARE_TOLERANCE,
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


@dataclass(frozen=True, slots=True)
class Work:
    """The amount of work that a run completed, rejected and dropped.

    Attributes:
        planned_steps: The configured train steps, or 0 without a trainer.
        size: The trajectories in the completed train steps, or all trajectories without a trainer.
    """

    num_trajectories: float
    num_refused: float
    num_dropped: float
    num_steps: float
    planned_steps: int
    ran_out: bool
    size: float
    metrics: Metrics = field(default_factory=dict, compare=False)
    has_episodes: bool = field(default=False, compare=False)
    may_pass_over: bool = field(default=False, compare=False)

    @classmethod
    def of(cls, run: Run) -> "Work":
        """Build a `Work` from a run's summary and config."""
        summary = run.summary
        num_steps = summary["num_train_steps"]
        if run.manifest.get("world") == "executor" and run.is_full and num_steps:
            num_steps = float(run.train_steps["version"].to_numpy().max())  # Includes earlier attempts.
        planned = job_of(run).total_steps if job_of(run).train_gpus else 0
        size = num_steps * job_of(run).batch_size if planned else summary["num_trajectories"]
        num_trained = summary["num_train_steps"] * job_of(run).batch_size
        return cls(
            num_trajectories=summary["num_trajectories"],
            num_refused=summary["num_refused_prompts"],
            num_dropped=summary["num_dropped"],
            num_steps=num_steps,
            planned_steps=planned,
            ran_out=run.manifest["exit_reason"] == EndReason.COMPLETED.value and num_steps < planned,
            size=size,
            metrics=with_estimates(summary, num_trained, job_of(run).n_samples),
            has_episodes=job_of(run).workload.kind == "environment",
            may_pass_over=stored_batches_ahead(run.config) != job_of(run).max_head_offpolicyness,
        )


def _length_bias_warnings(seeds: Sequence[Work], *, has_dropped: bool) -> list[str]:
    """Return a warning if dropping or skipping long samples has shortened the trained responses."""
    metrics = [work.metrics for work in seeds]
    bias = mean_of(metrics, "length_bias")
    if not (bias <= -TOLERANCE and (has_dropped or seeds[0].may_pass_over)):
        return []
    cause = "dropped" if has_dropped else "left untrained"
    return [
        f"trained responses are {percent(-bias)} shorter than the workload's, because long ones were {cause}"
    ]


def work_warnings(seeds: Sequence[Work]) -> list[str]:
    """Return warnings about rejected, dropped or unfinished work, with counts averaged over seeds."""
    if not seeds:
        return []
    total = fmean(work.num_trajectories for work in seeds)
    refused = fmean(work.num_refused for work in seeds)
    dropped = fmean(work.num_dropped for work in seeds) - refused
    lines: list[str] = []
    if refused:
        fix = "raise heterogeneous_rollout.max_model_len, or tp if the KV cache is the limit"
        if not seeds[0].has_episodes:  # A training job has neither key.
            keys = "workload.max_new_tokens (a response limit) or workload.max_context_tokens"
            fix = f"truncate them with {keys}, or {fix}"
        lines.append(f"{number(refused)} of {number(total)} trajectories were refused as too long; {fix}")
    if dropped > (TOLERANCE * total if seeds[0].planned_steps else 0):
        lines.append(
            f"{number(dropped)} of {number(total)} trajectories were dropped{' besides' if refused else ''}; "
            "drop_reason in the table trajectories says why"
        )
    lines += _length_bias_warnings(seeds, has_dropped=dropped > 0)
    if short := [work for work in seeds if work.ran_out]:
        lines.append(
            f"the prompts ran out at step {number(min(work.num_steps for work in short))} of "
            f"{short[0].planned_steps:,}; give the workload more prompts or num_epochs, or lower total_steps"
        )
    return lines


def unequal_work(pairs: Sequence[tuple[Work, Work]], metric: str) -> str:
    """Return a reason if two variants did different amounts of work and cannot be ranked by `metric`.

    Returns "" if they are comparable. `pairs` has the two variants' work for each seed.
    """
    if not pairs or metric.startswith(_WORK_METRIC_PREFIXES):
        return ""

    def differs(count: str) -> bool:
        shares = [[getattr(work, count) / max(1, work.num_trajectories) for work in pair] for pair in pairs]
        return abs(fmean(first - second for first, second in shares)) > TOLERANCE

    training = any(work.planned_steps for work in pairs[0])
    if differs("num_refused") or (not training and any(a.num_refused != b.num_refused for a, b in pairs)):
        return "they refused different numbers of prompts"
    if metric not in _DROP_AWARE_METRICS and differs("num_dropped") and not all(map(_trained_as_many, pairs)):
        return "they dropped different numbers of trajectories"
    if any((a.ran_out or b.ran_out) and _differ_beyond_tolerance(a.size, b.size) for a, b in pairs):
        return "their prompts ran out at different steps"
    if metric in _TOTALS and any(is_estimate(work.metrics) for pair in pairs for work in pair):
        return "an estimate simulates only a job's first steps; compare job_hours"
    if metric in _TOTALS and any(_differ_beyond_tolerance(a.size, b.size) for a, b in pairs):
        return "they ran different numbers of trajectories"
    return ""


def _job_per_run(work: Work) -> float:
    """Return the job's planned steps divided by the simulated steps if the run is an estimate, and otherwise 1."""
    return work.planned_steps / work.num_steps if is_estimate(work.metrics) else 1.0


def _trained_as_many(pair: tuple[Work, Work]) -> bool:
    first, second = (work.metrics.get("num_trained", 0) * _job_per_run(work) for work in pair)
    return first > 0 and second > 0 and not _differ_beyond_tolerance(first, second)


def _differ_beyond_tolerance(first: float, second: float) -> bool:
    return abs(first - second) > TOLERANCE * max(first, second)


@dataclass(frozen=True, slots=True)
class Judgement:
    """How a variant compares with its baseline on one metric.

    Attributes:
        statistics: The difference and its 95 % interval, as fields of `PairedDifference`.
        caveat: The reason for the verdicts `unequal work` and `too close to call`.
        margin_percent: The largest difference that cost model error could explain.
        is_doubtful: Whether the difference is within that margin, or its uncertainty range includes 0.
        is_clear: Whether the difference exceeds sampling noise, or is large enough to act on regardless.
    """

    statistics: dict[str, Any]
    verdict: Verdict
    caveat: str
    margin_percent: float
    data: DataDifference
    is_doubtful: bool
    is_clear: bool
    is_higher_better: bool

    @property
    def percent(self) -> float:
        """The variant's difference from the baseline, in percent."""
        return self.statistics["relative_percent"]

    @property
    def is_gain(self) -> bool:
        """Whether the variant is clearly better, so that a command should prefer it."""
        return self.is_clear and (self.percent > 0) == self.is_higher_better

    @property
    def speed(self) -> str:
        """A short verdict for comparing two single runs: faster, slower or too close to call."""
        return TOO_CLOSE if self.is_doubtful or not self.is_clear else "faster" if self.is_gain else "slower"


def judge(
    pairs: Pairs,
    metric: str = HEADLINE_TRAINING,
    *,
    range_percent: tuple[float, float] | None = None,
    has_margin: bool = True,
    unequal_work: str = "",
) -> Judgement:
    """Compare a variant with its baseline. A seed on which either lacks the metric is left out.

    Args:
        range_percent: The lowest and highest difference that other evidence allows, such as reruns with other
            costs. If it includes 0, the difference is too close to call whatever the margin.
        has_margin: Whether to allow for cost model error. An external framework's job uses only `range_percent`.
        unequal_work: How the two differ in their amount of work, or "" (see `sim.results.judging.unequal_work`).
    """
    pairs = [pair for pair in pairs if all(isfinite(each.metrics.get(metric, nan)) for each in pair)]
    metrics = [(first.metrics, second.metrics) for first, second in pairs]
    found = _statistics(pairs, metric)
    change = found["relative_percent"]
    is_clear = abs(change) > NEGLIGIBLE_PERCENT and (
        found["verdict"] in DECIDED or abs(change) >= _CLEAR_PERCENT
    )
    if seeds_are_copies(metrics):
        found |= dict.fromkeys(("low", "high", "low_percent", "high_percent"), nan) | {"method": "none"}
        found["verdict"] = "equal" if found["verdict"] == "equal" else "undecided"
    margin = margin_of(*pairs[0]) if pairs and has_margin and is_timed(metric) else 0.0
    doubt = _doubt(change, margin, range_percent)
    data = DataDifference.of(metrics)
    verdict, caveat = data.qualified(found["verdict"]), ""
    if unequal_work:
        verdict, caveat = "unequal work", unequal_work
    elif doubt and verdict in DECIDED:
        verdict, caveat = TOO_CLOSE, doubt
    return Judgement(
        found, verdict, caveat, margin, data, bool(doubt), is_clear, direction(metric) != "lower"
    )


def margin_of(first: Measurement, second: Measurement) -> float:
    """Return the largest percent difference in time between two simulations that cost model error could explain."""
    errors = [error for each in (first, second) if (error := each.manifest.get("cost_error"))]
    return margin_percent((first.manifest, second.manifest), least_certain(errors)) if errors else 0.0


def _statistics(pairs: Pairs, metric: str) -> dict[str, Any]:
    """Return the paired difference. Its interval comes from the seeds, or from the runs' own errors if narrower."""
    baseline, variant = (np.array([pair[side].metrics[metric] for pair in pairs]) for side in (0, 1))
    found = difference_of_pairs(baseline, variant, direction(metric))
    if (
        metric not in ESTIMATED
        or not pairs
        or not all(each.sampling_error for pair in pairs for each in pair)
    ):
        return found
    # Both played the same trajectories, so taking their errors as independent overstates the interval.
    error = fmean(hypot(first.sampling_error, second.sampling_error) for first, second in pairs) / sqrt(
        len(pairs)
    )
    half_width, difference = error * found["mean"], found["difference"]
    if found["verdict"] == "equal" or found["high"] - found["low"] <= 2 * half_width:
        return found
    low, high, scale = difference - half_width, difference + half_width, 100 / found["baseline_mean"]
    ends = {"low": low, "high": high, "low_percent": low * scale, "high_percent": high * scale}
    return found | ends | {"method": "estimates", "verdict": verdict_of(low, high, direction(metric))}


def margin_caveat(margins_percent: Sequence[float]) -> str:
    """Return the reason why differences within these margins get no verdict."""
    margins = " or ".join(f"{each:g}" for each in margins_percent)
    return f"the error of the costs could explain a difference of {margins} %"


def _doubt(change_percent: float, margin: float, range_percent: tuple[float, float] | None) -> str:
    """Return why cost model error could explain a difference of `change_percent`, or "" if it could not.

    The margin is on the ratio of the larger value to the smaller, so a time and a rate get the same verdict.
    """
    if 100 / (100 + margin) < 1 + change_percent / 100 < (100 + margin) / 100:
        return margin_caveat([margin])
    if range_percent is not None and range_percent[0] < 0 < range_percent[1]:
        return "its range across the uncertain costs includes 0"
    return ""

"""Detects work that a run skipped, which can make a speed comparison unfair.

A sweep variant can look faster because it rejects long prompts, drops trajectories or runs out of prompts. No
winner is declared in that case. The exception is variants that drop trajectories but still train on equally
many. They are ranked, with a note on how their data differ (`sim.results.verdicts`).
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Final

from libra.core.asynchrony import AGE, stored_batches_ahead
from libra.core.ids import EndReason
from libra.migrations.record import with_estimates
from libra.record.reader import Run
from libra.record.summary.data_text import Metrics, mean_of, percent
from libra.record.summary.duration_text import is_estimate
from sim.results.data.conditions import setting
from sim.results.labels import number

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
        if run.manifest.get("world") == "executor" and run.manifest["level"] == "full" and num_steps:
            num_steps = float(run.train_steps["version"].to_numpy().max())  # Includes earlier attempts.
        planned = setting(run, "total_steps", 0) if setting(run, "train_gpus") else 0
        size = num_steps * setting(run, "batch_size", 1) if planned else summary["num_trajectories"]
        num_trained = summary["num_train_steps"] * setting(run, "batch_size", 1)
        return cls(
            num_trajectories=summary["num_trajectories"],
            num_refused=summary["num_refused_prompts"],
            num_dropped=summary["num_dropped"],
            num_steps=num_steps,
            planned_steps=planned,
            ran_out=run.manifest["exit_reason"] == EndReason.COMPLETED.value and num_steps < planned,
            size=size,
            metrics=with_estimates(summary, num_trained, setting(run, "n_samples", 1)),
            has_episodes=setting(run, "workload.kind") == "environment",
            may_pass_over=stored_batches_ahead(run.config) != setting(run, AGE, 0),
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
    """Return how many times as many steps the job has as the run, which is 1 unless the run is an estimate."""
    return work.planned_steps / work.num_steps if is_estimate(work.metrics) else 1.0


def _trained_as_many(pair: tuple[Work, Work]) -> bool:
    first, second = (work.metrics.get("num_trained", 0) * _job_per_run(work) for work in pair)
    return first > 0 and second > 0 and not _differ_beyond_tolerance(first, second)


def _differ_beyond_tolerance(first: float, second: float) -> bool:
    return abs(first - second) > TOLERANCE * max(first, second)

"""A sweep over the staleness bound and over how many batches rollout may run ahead of training."""

import warnings
from collections.abc import Iterable, Mapping, Sequence
from math import ceil, isfinite
from numbers import Integral, Real
from pathlib import Path
from typing import Any, Final, cast

from libra.core.asynchrony import AGE, AHEAD, NO_AGE_LIMIT, limits_label
from libra.core.errors import ResultWarning, UserError, option, warn_caller
from libra.core.names import explains_keywords
from libra.job.choices import is_chosen
from libra.job.deriving.asynchrony import staleness_window
from libra.job.resolved import Resolved
from libra.job.sources.arguments import Experiment
from sim.api import sweep_call
from sim.api.job_check import given_job
from sim.results.staleness import AXIS, Limits, StalenessResult
from sim.runner.extent import first_steps
from sim.runner.measuring import ESTIMATE

_IN_FLIGHT: Final = "max_concurrent_rollouts"


@explains_keywords
def sweep_staleness(
    experiment: Experiment,
    *,
    ahead: Iterable[float] = (0, 0.5, 1, 2),
    ages: Iterable[int | None] = (1, 2, 4, None),
    steps: int | None = None,
    seeds: int | Iterable[int] = 2,
    set: Mapping[str, Any] | None = None,
    out: str | Path | None = None,
    jobs: int | None = None,
    fresh: bool = False,
) -> StalenessResult:
    """Simulate a job at several staleness limits, to show how throughput trades off against staleness.

    `max_concurrent_rollouts` is scaled with `ahead`, unless the job explicitly sets it low enough to limit
    rollout.

    Args:
        experiment: The job, as in `run`.
        ahead: The values to try for `max_batches_ahead`, the number of batches that rollout may run ahead of
            training.
        ages: The values to try for the staleness bound `max_head_offpolicyness`, in train steps, with None
            for no limit. Combinations with a bound below `ahead` are skipped.
        steps: The number of first train steps to simulate. The default estimates the whole job.
        seeds: The number of seeds, or a list of them.
        set: Config overrides by dotted key, like `--set`.
        out: The sweep's folder.
        jobs: The number of parallel simulations, as in `sweep`.
        fresh: Whether to delete the results in `out` first.

    Raises:
        UserError: If the input is invalid.
    """
    job = given_job(experiment, None, None, set, None, None, None, None)
    if not job.experiment.training:
        raise UserError("0, so no sample has an age; give the trainer GPUs", key="train_gpus")
    pairs = _pairs(_checked_ahead(ahead), _checked_ages(ages), job.experiment.sync_interval)
    points = {limits_label(*pair): _settings(job, pair) for pair in pairs}
    block = {"axes": {AXIS: points}, "baseline": {AXIS: next(iter(points))}}
    # Drop the user's overrides of the swept keys, which would take precedence over the axis.
    kept = {
        key: value for key, value in (set or {}).items() if not any(key in each for each in points.values())
    }
    settings = kept | (ESTIMATE if steps is None else first_steps(job, steps)) | {"sweep": block}
    with warnings.catch_warnings():
        # Most of the sweep's warnings repeat what the result table shows.
        warnings.simplefilter("ignore", ResultWarning)
        sweep = sweep_call.sweep(experiment, seeds=seeds, set=settings, out=out, jobs=jobs, fresh=fresh)
    result = StalenessResult(sweep, dict(zip(points, pairs, strict=True)))
    for line in result.warnings:
        warn_caller(line)
    return result


def _as_list(name: str, values: object) -> list[Any]:
    is_several = isinstance(values, Iterable) and not isinstance(values, str)
    if not (found := list(cast(Iterable[Any], values)) if is_several else [values]):
        raise UserError("give at least one value", place=option(name, values))
    return found


def _checked_ahead(values: object) -> list[float]:
    found = _as_list("ahead", values)
    if not all(isinstance(each, Real) and isfinite(each) and float(each) >= 0 for each in found):
        raise UserError("give numbers of batches, such as [0, 0.5, 1]", place=option("ahead", values))
    return sorted({float(each) for each in found})


def _checked_ages(values: object) -> list[int]:
    found = [NO_AGE_LIMIT if each is None else each for each in _as_list("ages", values)]
    if not all(isinstance(each, Integral) and int(each) >= 0 for each in found):
        raise UserError(
            "give whole numbers of steps or None, such as [1, 2, None]", place=option("ages", values)
        )
    return sorted({int(each) for each in found})


def _pairs(ahead: Sequence[float], ages: Sequence[int], sync_interval: int) -> list[Limits]:
    """Return the feasible pairs of `max_batches_ahead` and staleness bound to simulate.

    If rollout may not run ahead of training, every sample is on-policy under any bound, so that case gets
    only one pair.
    """
    pairs = [Limits(0, 0)] if 0 in ahead else []
    pairs += [Limits(batches, age) for batches in ahead for age in ages if 0 < batches <= age]
    if not (possible := [pair for pair in pairs if pair.ahead >= sync_interval - 1]):
        least = f"sync_interval - 1 ({sync_interval - 1})"
        raise UserError(
            f"no value is both within a staleness bound and at least {least}; give others",
            place=option("ahead", ahead),
        )
    return possible


def _settings(job: Resolved, limits: Limits) -> dict[str, Any]:
    experiment = job.experiment
    settings: dict[str, Any] = {AHEAD: limits.ahead, AGE: limits.age}
    # A limit that Libra derives follows by itself. One that the user set follows if it holds nothing back.
    if not is_chosen(job.document, _IN_FLIGHT) and experiment.max_concurrent_rollouts >= staleness_window(
        experiment
    ):
        settings[_IN_FLIGHT] = ceil((1 + limits.ahead) * experiment.batch_size)
    return settings

"""Estimates a whole job's duration from a simulation of its first steps, if they are representative.

The steady step time is fitted to the end times of the first steps. Asynchronous steps come in bursts, so the
difference between two end times depends on where the bursts fall. The slope of a line through all of them does not.
For steps x_1 .. x_n, the least-squares slope is

    step = sum of w_i x_i,  with w_i proportional to i (n + 1 - i)

On-policy steps are independent, and get equal weights. The interval comes from overlapping batch means (Meketon and
Schmeiser, 1984): the estimate is repeated on every window of half the steps, and the spread of those estimates gives
its variance.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import ceil, hypot, inf, lcm, nan, sqrt
from typing import Final

import numpy as np

from libra.config.schema import ExperimentConfig
from libra.core.actions import Step
from libra.core.events import TrainStepFinished
from libra.core.ids import Supply
from libra.core.views import ClusterView
from libra.job.resolved import Resolved
from libra.job.workload import opened_workload
from libra.workloads.environment import EnvironmentWorkload, prompt_limit
from libra.workloads.opening import trace_of
from libra.workloads.shaping.epochs import LimitedSource
from libra.workloads.shaping.groups import group_sizes
from libra.workloads.shaping.subsampling import RepresentativeSource, durations_s, first_groups
from libra.workloads.synthetic import PresetWorkload, SyntheticSource
from libra.workloads.table import Chunk, Floats, WorkloadSource
from sim.backend.config import FaultConfig, simulated_workload
from sim.runner.run_checks import history_readers

SHORT: Final = "it is short"

_FEWEST_CYCLES: Final = 3
_FEWEST_STEPS: Final = 5
_FEWEST_GROUPS: Final = 128
"""The cycles, steps and groups that a fit needs, after the first cycle."""

_BLOCK_STEPS: Final = (4, 16)
"""The least and most steps in a stratified block of `_FEWEST_GROUPS`. A block spreads slow groups more evenly than
chance does, and blocks of 32 groups made jobs up to 4 % too slow.
"""

_SAMPLE_STEPS: Final = 16
_SAMPLE_GROUPS: Final = 2_048
"""A preset is sampled for `_SAMPLE_STEPS` steps or this many groups, whichever is more, and a trace for at least one
epoch. No sample exceeds the job's own length.
"""

_DRIFT_GROUPS: Final = 32
_DRIFT: Final = 0.15
_DRIFT_ERRORS: Final = 4.0
"""Lengths drift if a job's first and last thirds differ by this fraction, and by this many standard errors.
Fewer groups than `_DRIFT_GROUPS` cannot show that.
"""

_STUDENT_T: Final = 3.182
"""The 97.5 % quantile for three degrees of freedom. Overlapping halves have about that many."""

_NARROW: Final = 0.09
"""The half-width of the interval at which an estimate is reliable, as a fraction."""
_USUAL_STEPS: Final = 56
_USABLE: Final = 0.25
"""From `_USUAL_STEPS` on, an interval of this half-width is accepted, because more steps narrow it only slowly."""
_CHECK_STEPS: Final = 4
"""The number of steps between checks of the interval. Checking every step would stop at chance lows."""
_MOST_STEPS: Final = 500
"""A job that has no estimate after this many steps does not settle."""

_END_CYCLES: Final = 0.5
_END_CYCLES_WITH_DROPS: Final = 2.0
"""By how many cycles a job's end, where no new groups start, may differ from steady steps. A job that drops slow
groups has to wait for them there.
"""

_STEP_PARTS: Final = ("step_rollout_wait_s", "step_publish_s", "step_resize_s", "step_train_s")


def _period_of(experiment: ExperimentConfig) -> int:
    """Return the number of steps after which a job's weight syncs, drains and evaluations repeat."""
    workload = experiment.workload
    evaluation = workload.evaluation if isinstance(workload, EnvironmentWorkload) else None
    interval = evaluation.interval_steps if evaluation else 0
    intervals = (each for each in (interval, experiment.drain_interval) if 0 < each < experiment.total_steps)
    return lcm(experiment.sync_interval, *intervals)


def fewest_steps(experiment: ExperimentConfig, cycle: int = 0) -> int:
    """Return the minimum number of train steps to simulate before estimating the job's duration.

    Args:
        cycle: The most train steps that any sample has spanned, or 0 to derive it from `batches_ahead`.
    """
    cycle, period = cycle or ceil(experiment.batches_ahead) + 1, _period_of(experiment)
    steps = max(
        _FEWEST_CYCLES * cycle, _FEWEST_STEPS, ceil(_FEWEST_GROUPS / _step_groups(experiment)), period
    )
    return cycle + steps + period - 1


def reason_for_whole(job: Resolved) -> str:
    """Return why the job must be simulated in full instead of estimated from its first steps, or ""."""
    experiment, workload = job.experiment, simulated_workload(job.experiment)[0]
    faults, sources = job.private["sim"].faults, job.sources().values() if job.spec.mix else ()
    reasons = {
        "it trains nothing": not experiment.training,
        "it has faults": faults != FaultConfig(),
        "it may change its GPUs": "planning" in job.policies,
        "its lengths drift": isinstance(workload, PresetWorkload) and workload.drift is not None,
        "a source of its mix may change, end or be evaluated": any(map(_varies, sources)),
        SHORT: experiment.total_steps <= 2 * fewest_steps(experiment),
    }
    return next((reason for reason, holds in reasons.items() if holds), "")


def expected_steps(job: Resolved) -> int:
    """Return roughly how many train steps must be simulated to estimate the job's duration."""
    return job.experiment.total_steps if reason_for_whole(job) else 2 * fewest_steps(job.experiment)


@dataclass(frozen=True, slots=True)
class Sample:
    """A sample of prompt groups that represents a whole job's workload.

    Attributes:
        groups: The groups, in the job's order.
        supply: The number of groups after which the job's prompts end, which may be infinite.
        unfit: Why the job cannot be estimated from its first steps, or "".
    """

    groups: Chunk | None
    supply: float
    unfit: str

    @property
    def length(self) -> float:
        """The mean output tokens of a trajectory."""
        assert self.groups is not None
        return float(self.groups.output_tokens.sum()) / self.groups.num_trajectories


def sample_of(job: Resolved, source: WorkloadSource) -> Sample:
    """Read a representative sample of prompt groups from the job's workload `source`."""
    experiment, trace = job.experiment, trace_of(source)
    if source.supply is Supply.PUSH:
        return Sample(None, 0, "its prompts arrive at their own times")
    step_groups = _step_groups(experiment)
    size = max(_SAMPLE_GROUPS, _SAMPLE_STEPS * step_groups)
    if not isinstance(trace, SyntheticSource):
        size = max(size, _epoch_groups(job))
    groups = first_groups(source, int(min(size, experiment.total_steps * step_groups)))
    if groups is None:
        return Sample(None, 0, "it has no prompts")
    unfit = ""
    if _drifts(groups):
        unfit = "its lengths drift"
    elif history_readers(job) and _prompts_return(job, groups):
        unfit = "its prompts return, and a policy may learn from that"
    return Sample(groups, _supply(job), unfit)


def representative(source: WorkloadSource, groups: Chunk, experiment: ExperimentConfig) -> WorkloadSource:
    """Return `source` with its first `groups` reordered, so that every few steps get a stratified sample of them."""
    step_groups = _step_groups(experiment)
    block_steps = int(np.clip(ceil(_FEWEST_GROUPS / step_groups), *_BLOCK_STEPS))
    return RepresentativeSource(source, groups, block_steps * step_groups, experiment.seed)


def _step_groups(experiment: ExperimentConfig) -> int:
    return experiment.batch_size // experiment.n_samples


def _varies(source: Resolved) -> bool:
    workload, played = source.experiment.workload, simulated_workload(source.experiment)[0]
    settings = (getattr(played, name, None) for name in ("drift", "num_epochs"))
    return any(settings) or bool(prompt_limit(workload) or getattr(workload, "evaluation", None))


def _epoch_groups(job: Resolved) -> float:
    """Return the number of groups in one pass over the job's prompts."""
    if isinstance(workload := simulated_workload(job.experiment)[0], PresetWorkload):
        return workload.num_prompts or inf
    source = opened_workload(job)
    return len(group_sizes(source.trace if isinstance(source, LimitedSource) else source))


def _supply(job: Resolved) -> float:
    num_epochs = getattr(simulated_workload(job.experiment)[0], "num_epochs", None)
    return min(
        num_epochs * _epoch_groups(job) if num_epochs else inf, prompt_limit(job.experiment.workload) or inf
    )


def _prompts_return(job: Resolved, groups: Chunk) -> bool:
    experiment, workload = job.experiment, simulated_workload(job.experiment)[0]
    if isinstance(workload, PresetWorkload):
        num_groups = experiment.total_steps * _step_groups(experiment)
        return (workload.num_prompts or inf) < num_groups or (workload.num_epochs or 1) > 1
    return len(np.unique(groups.prompt_id)) < len(np.unique(groups.group_id))


def _drifts(groups: Chunk) -> bool:
    index = np.unique(groups.group_id, return_inverse=True)[1]
    means = np.bincount(index, durations_s(groups)) / np.bincount(index)
    if len(means) < _DRIFT_GROUPS:
        return False
    first, _, last = np.array_split(means, 3)
    error = sqrt(first.var() / len(first) + last.var() / len(last))
    return bool(abs(last.mean() - first.mean()) > max(_DRIFT * means.mean(), _DRIFT_ERRORS * error))


@dataclass(frozen=True, slots=True)
class Fit:
    """A fitted model of a job's duration: warm-up steps, followed by steps with a constant steady-state time.

    Attributes:
        start_steps: The number of warm-up steps, during which the pipeline fills.
        start_s: The time of those steps.
        step_s: The time of each later step.
        error: The half-width of the 95 % interval of `step_s`, as a fraction of it. It is 1 for a single step.
    """

    start_steps: int
    start_s: float
    step_s: float
    error: float

    def total_s(self, num_steps: int, factor: float = 1.0) -> float:
        """Return the seconds for `num_steps` train steps, with the steady-state step time scaled by `factor`."""
        return self.start_s + (num_steps - self.start_steps) * self.step_s * factor


def fit_steps(ends_s: Floats, *, cycle: int, period: int, total_steps: int) -> Fit:
    """Fit the steady step time to a run's first steps.

    Args:
        ends_s: The time at which each step ended.
        cycle: The most train steps that any sample spans. That many steps, but at most half, count as warm-up.
        period: The number of steps after which evaluations and weight syncs repeat.
    """
    start_steps = min(cycle, len(ends_s) // 2)
    start_s = float(ends_s[start_steps - 1]) if start_steps else 0.0
    steps_s = np.diff(ends_s[start_steps:], prepend=start_s)
    # A moving average over one period gives every phase the same weight.
    period = min(period, len(steps_s))
    steps_s = np.convolve(steps_s, np.full(period, 1 / period), "valid")
    count, half = len(steps_s), len(steps_s) // 2
    if cycle == 2 and half > 2:  # Short and long steps then alternate, which cancels in an even number.
        half -= half % 2
    step_s = float(_weights(count, cycle) @ steps_s)
    if not (half and step_s):
        return Fit(start_steps, start_s, step_s, 1.0 if step_s else 0.0)
    halves = np.convolve(steps_s / step_s - 1, _weights(half, cycle), "valid")
    variance = float(np.mean(halves**2)) * half / (count - half)
    # The job itself is a sample too, and differs from seed to seed.
    return Fit(start_steps, start_s, step_s, _STUDENT_T * sqrt(variance * (1 + count / total_steps)))


def _weights(count: int, cycle: int) -> Floats:
    weights = np.arange(1, count + 1) * np.arange(count, 0, -1.0) if cycle > 1 else np.ones(count)
    return weights / weights.sum()


class Estimator:
    """Watches a simulation's train steps, and estimates the whole job's duration as soon as that is reliable.

    It calls `on_ready` on setting `fit` or `problem`. Without `num_steps`, it gives up near the job's end, where
    little is saved.

    Args:
        sample: Lazily returns the job's representative prompt groups, or None if another workload is simulated.
        num_steps: Fit after exactly this many steps, however wide the confidence interval is.

    Attributes:
        fit: The estimate, or None if there is none yet.
        problem: Why there will be no estimate, or "".
    """

    def __init__(
        self,
        experiment: ExperimentConfig,
        view: ClusterView,
        sample: Callable[[], Sample | None],
        on_ready: Callable[[], None],
        num_steps: int = 0,
    ) -> None:
        self._experiment, self._view, self._sample, self._on_ready = experiment, view, sample, on_ready
        self._num_steps = num_steps
        self._ends_s: list[float] = []
        self._cycle = 1 + experiment.start_ahead.enabled  # The first two batches then start together.
        self._is_over = False
        self.fit: Fit | None = None
        self.problem = ""

    def on_step(self, step: Step) -> None:
        """Note the end of a train step, and estimate the job if that is possible now."""
        if type(step.event) is not TrainStepFinished:
            return
        self._ends_s.append(step.now_s)
        if self._is_over:
            return
        version, groups = self._view.trainer.version, self._view.groups.values()
        oldest = min((each.version_min for each in groups if each.version_min >= 0), default=version)
        # A sample that is left after a step stays at least until the next one.
        self._cycle = max(self._cycle, version - oldest + 1)
        count = len(self._ends_s)
        if self._num_steps:
            self.fit = self._fitted() if count == self._num_steps < self._experiment.total_steps else None
        elif 2 * self._experiment.total_steps < 3 * count:
            self._is_over = True
        elif self._is_due(count):
            self._try_to_settle(count)
        if self.fit or self.problem:
            self._is_over = True
            self._on_ready()

    def error_of_whole(self) -> float:
        """Return the relative seed-to-seed error of a fully simulated job's duration, or NaN if it is unknown."""
        count = len(self._ends_s)
        if count < max(self._experiment.total_steps, fewest_steps(self._experiment, self._cycle)):
            return nan
        return min(1.0, self._fitted().error)

    def _is_due(self, count: int) -> bool:
        fewest = fewest_steps(self._experiment, self._cycle)
        return count in (fewest, _MOST_STEPS) or (count > fewest and count % _CHECK_STEPS == 0)

    def _fitted(self) -> Fit:
        experiment = self._experiment
        ends_s, period = np.array(self._ends_s), _period_of(experiment)
        fit = fit_steps(ends_s, cycle=self._cycle, period=period, total_steps=experiment.total_steps)
        cycles = _END_CYCLES_WITH_DROPS if self._view.num_groups_discarded else _END_CYCLES
        return replace(fit, error=hypot(fit.error, cycles * (self._cycle - 1) / experiment.total_steps))

    def _try_to_settle(self, count: int) -> None:
        fit, has_cycles = self._fitted(), count >= fewest_steps(self._experiment, self._cycle)
        if has_cycles and fit.error <= (_NARROW if count < _USUAL_STEPS else _USABLE):
            self._is_over = not self._stands_for_job(count)
            self.fit = None if self._is_over else fit
        elif count == _MOST_STEPS and count >= fewest_steps(self._experiment):
            cause = f"samples stay for {self._cycle} steps and more"
            if has_cycles:
                cause = f"its step time is still uncertain by {100 * fit.error:.0f} %"
            self.problem = f"the job has not settled after {count} steps, because {cause}"

    def _stands_for_job(self, count: int) -> bool:
        """Return whether the first `count` steps are representative, and the prompts last for the whole job."""
        if (sample := self._sample()) is None:
            return True
        experiment = self._experiment
        step_groups = experiment.batch_size / experiment.n_samples + self._view.num_groups_discarded / count
        return not sample.unfit and sample.supply >= experiment.total_steps * step_groups

    def duration(self, outside_s: float = 0.0) -> dict[str, float]:
        """Return the estimated duration metrics. `outside_s` is the evaluation time before and after training."""
        fit, total_steps = self.fit, self._experiment.total_steps
        assert fit is not None
        steps_s, *ends_s = (
            fit.total_s(total_steps, max(0.0, 1 + each)) for each in (0, -fit.error, fit.error)
        )
        metrics = job_metrics(self._experiment, steps_s, outside_s, ends_s)
        return metrics | {"is_estimate": 1.0, "num_train_steps": float(len(self._ends_s))}

    def metrics(self, simulated: Mapping[str, float]) -> dict[str, float]:
        """Return the metrics that describe the whole job, given those of the simulated steps."""
        fit, total_steps = self.fit, self._experiment.total_steps
        assert fit is not None
        sample, trained_length = self._sample(), simulated["trained_length_mean"]
        lengths: dict[str, float] = {}
        if sample is not None:
            trained_length = sample.length * (1 + simulated["length_bias"])
            lengths = {"offered_length_mean": sample.length, "trained_length_mean": trained_length}
        step_s = fit.total_s(total_steps) / total_steps
        step_tokens = trained_length * simulated["num_trained"] / simulated["num_train_steps"]
        return {
            **self.duration(simulated["evaluation_outside_s"]),
            **{name: simulated[name] * step_s / simulated["step_s"] for name in _STEP_PARTS},
            **lengths,
            "step_s": step_s,
            "trained_tokens_per_s": step_tokens / step_s,
        }


def job_metrics(
    experiment: ExperimentConfig, steps_s: float, outside_s: float, ends_s: Sequence[float]
) -> dict[str, float]:
    """Return a job's duration in hours, with its confidence interval, and in GPU-hours.

    Args:
        steps_s: The time from the job's start to the end of its last step.
        outside_s: The time of the evaluations before and after that, or NaN if there are none.
        ends_s: The lower and upper confidence bounds of `steps_s`, or NaN if unknown.
    """
    outside_s = float(np.nan_to_num(outside_s))
    hours, low, high = ((each + outside_s) / 3600 for each in (steps_s, *ends_s))
    return {
        "job_hours": hours,
        "job_hours_low": low,
        "job_hours_high": high,
        "job_gpu_hours": hours * experiment.cluster.num_gpus,
        "is_estimate": 0.0,
    }

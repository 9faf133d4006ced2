"""Watches a simulation's train steps, and estimates the whole job as soon as they allow it."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from math import hypot, nan
from typing import Final

import numpy as np

from libra.config.schema import ExperimentConfig
from libra.core.events import TrainStepFinished
from libra.core.step import Step
from libra.core.views import ClusterView
from sim.runner.estimating.fit import Fit, fit_steps
from sim.runner.estimating.sample import Sample, fewest_steps, period_of

_NARROW: Final = 0.09
"""The half-width of the interval at which an estimate is reliable, as a fraction."""
_USUAL_STEPS: Final = 56
_USABLE: Final = 0.25
"""From `_USUAL_STEPS` on, an interval of this half-width is accepted, because more steps narrow it only slowly."""
_CHECK_STEPS: Final = 4
"""After the first steps, the interval is checked this seldom. Checking always would stop at chance lows."""
_MOST_STEPS: Final = 500
"""A job that has no estimate after this many steps does not settle."""

_END_CYCLES: Final = 0.5
_END_CYCLES_WITH_DROPS: Final = 2.0
"""By how many cycles a job's end, where no new groups start, may differ from steady steps. A job that drops slow
groups has to wait for them there.
"""

_STEP_PARTS: Final = ("step_rollout_wait_s", "step_publish_s", "step_resize_s", "step_train_s")


class Estimator:
    """An observer of one simulation, which calls `on_ready` once when it has a `fit`, or has given up.

    It does not call it near the job's end, where little would be saved.

    Args:
        sample: Returns the groups that stand for the job, or None if the workload is not the job's own. It is
            called only when it is needed.
        num_steps: Fit after exactly this many steps, whatever the interval.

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
        """Return by what fraction the job may differ on another seed, after all its steps, or NaN if unknown."""
        count = len(self._ends_s)
        if count < max(self._experiment.total_steps, fewest_steps(self._experiment, self._cycle)):
            return nan
        return min(1.0, self._fitted().error)

    def _is_due(self, count: int) -> bool:
        fewest = fewest_steps(self._experiment, self._cycle)
        return count in (fewest, _MOST_STEPS) or (count > fewest and count % _CHECK_STEPS == 0)

    def _fitted(self) -> Fit:
        experiment = self._experiment
        ends_s, period = np.array(self._ends_s), period_of(experiment)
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
        """Return whether later steps are like these, and the job has the prompts for all of them."""
        if (sample := self._sample()) is None:
            return True
        experiment = self._experiment
        step_groups = experiment.batch_size / experiment.n_samples + self._view.num_groups_discarded / count
        return not sample.unfit and sample.supply >= experiment.total_steps * step_groups

    def duration(self, outside_s: float = 0.0) -> dict[str, float]:
        """Return the metrics of the job's duration, given the time of its first and last evaluations."""
        fit, total_steps = self.fit, self._experiment.total_steps
        assert fit is not None
        steps_s, *ends_s = (
            fit.total_s(total_steps, max(0.0, 1 + each)) for each in (0, -fit.error, fit.error)
        )
        figures = job_figures(self._experiment, steps_s, outside_s, ends_s)
        return figures | {"is_estimate": 1.0, "num_train_steps": float(len(self._ends_s))}

    def figures(self, simulated: Mapping[str, float]) -> dict[str, float]:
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


def job_figures(
    experiment: ExperimentConfig, steps_s: float, outside_s: float, ends_s: Sequence[float]
) -> dict[str, float]:
    """Return the metrics of a job's duration.

    Args:
        steps_s: The time from the job's start to the end of its last step.
        outside_s: The time of the evaluations before and after that, or NaN if there are none.
        ends_s: The ends of the interval of `steps_s`, which are NaN if it has none.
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

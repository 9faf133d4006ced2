"""Decides how much of a job a simulation covers, and extrapolates its metrics to the whole job."""

import sys
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property
from math import nan
from typing import Any, Final

from libra.core.actions import Step
from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.core.ids import EndReason
from libra.job.resolved import Resolved
from libra.job.workload import workload_of
from libra.record.summary.text import describe_duration
from libra.record.writer import Level
from sim.backend.driver import SimDriver, SimulatedBackend
from sim.runner.endings import FINISHED
from sim.runner.estimating import (
    SHORT,
    Estimator,
    Fit,
    Sample,
    job_metrics,
    reason_for_whole,
    representative,
    sample_of,
)
from sim.runner.scale_model import scale_model

SCALE_MODEL: Final = "scale_model"
SIMULATED_WHOLE: Final = "simulated_whole"
"""The codes of the notes on how much of a job was simulated."""


class Extent:
    """The part of a job that one simulation covers: all of it, its first steps, or some of its replicas.

    The settings `sim.estimate` and `sim.scale` select the part. Call `begin` before the run, and `on_step` during it.

    Args:
        num_steps: The train steps after which to stop, whatever `sim.estimate` says.
        has_own_workload: Whether `backend` plays the job's own workload, which may then be reordered.

    Attributes:
        job: The job to give to the controller.
        backend: The backend to simulate.
        stops_early: Whether the simulation ends as soon as it has an estimate.
        needs_steps: Whether its metrics depend on calls of `on_step`.

    Raises:
        UserError: If `level` is "full" and `sim.scale` is above 1, since the events would not be the real job's.
    """

    def __init__(
        self,
        job: Resolved,
        backend: SimulatedBackend,
        *,
        num_steps: int,
        has_own_workload: bool,
        level: Level,
    ) -> None:
        config = job.private["sim"]
        if config.scale > 1 and level == "full":
            raise UserError(
                "a scale model has no events of the job", key="sim.scale", fix="record only a summary"
            )
        self._whole_job, self._num_steps, self._has_own_workload = job, num_steps, has_own_workload
        self._model = scale_model(job, backend)
        self.job, self.backend = self._model.job, self._model.backend
        self._why_whole = ""
        if config.estimate and not num_steps:
            self._why_whole = reason_for_whole(job) or (self._sample.unfit if self._sample else "")
        self.stops_early = (
            config.estimate and not self._why_whole
        ) or 0 < num_steps < job.experiment.total_steps
        self._has_interval = config.estimate and not num_steps and self._why_whole in ("", SHORT)
        self.needs_steps = self.stops_early or self._has_interval
        self._estimator: Estimator | None = None
        if self.stops_early and self._model.share == 1 and self._sample and self._sample.groups:
            self.backend = replace(
                backend, workload=representative(self._source, self._sample.groups, job.experiment)
            )

    @cached_property
    def _sample(self) -> Sample | None:
        job = self._whole_job
        if not self._has_own_workload or job.spec.mix:
            return None
        self._source = workload_of(job.experiment, job.workload_folder, redraws=True)
        return sample_of(job, self._source)

    def begin(self, driver: SimDriver, on_estimate: Callable[[str], None] | None) -> None:
        """Attach to the driver. If the run continues past its duration estimate, `on_estimate` gets that as text."""
        experiment = self._whole_job.experiment

        def on_ready() -> None:
            if self.stops_early:
                driver.stop(EndReason.INTERRUPTED if estimator.problem else EndReason.ESTIMATED)
            elif estimator.fit and on_estimate and not self._why_whole:
                on_estimate(
                    describe_duration([estimator.duration()], f"{experiment.total_steps:,} train steps")
                )

        estimator = Estimator(experiment, driver.view, lambda: self._sample, on_ready, self._num_steps)
        if self.needs_steps or (on_estimate and not reason_for_whole(self._whole_job)):
            self._estimator = estimator

    def on_step(self, step: Step) -> None:
        """Pass a controller step to the duration estimator, if there is one."""
        if self._estimator is not None:
            self._estimator.on_step(step)

    @property
    def fit(self) -> Fit | None:
        """The fitted step times if the simulation stopped early with an estimate, and otherwise None."""
        return self._estimator.fit if self._estimator and self.stops_early else None

    @property
    def problem(self) -> str:
        """Why the simulation stopped without an estimate, or ""."""
        if not (self.stops_early and self._estimator and self._estimator.problem):
            return ""
        return f"no estimate: {self._estimator.problem}; run it without an estimate to simulate every step"

    def notes(self) -> list[Finding]:
        """Return notes for the run's manifest on what was simulated."""
        whole = Finding.detail(SIMULATED_WHOLE, f"the job is simulated whole, because {self._why_whole}")
        notes = [whole] * bool(self._why_whole)
        if (share := self._model.share) < 1:
            text = f"this is a scale model with {100 * share:.3g} % of the replicas and of each batch"
            notes.append(Finding.detail(SCALE_MODEL, text))
        return notes

    def metrics(self, reason: EndReason, simulated: dict[str, float]) -> dict[str, float]:
        """Return the `simulated` metrics, updated with the whole job's duration and any extrapolated rates."""
        metrics = dict(simulated)
        if reason is EndReason.ESTIMATED and self._estimator is not None:
            metrics |= self._estimator.metrics(simulated)
        elif reason.value in FINISHED:
            outside_s = simulated["evaluation_outside_s"]
            steps_s = simulated["makespan_s"]
            error = self._estimator.error_of_whole() if self._estimator and self._has_interval else nan
            ends_s = [steps_s * (1 - error), steps_s * (1 + error)]
            metrics |= job_metrics(self._whole_job.experiment, steps_s, outside_s, ends_s)
        return metrics | self._model.metrics(metrics) if self._model.share < 1 else metrics


def print_estimate(option: str, subject: str, text: str) -> None:
    """Print a job's estimated duration above any progress bar, and name the `option` that would stop the run here."""
    from libra.system.progress_bar import Bar

    Bar.write(f"progress: {subject and f'{subject}: '}{text}; {option} stops here", file=sys.stderr)


def first_steps(job: Resolved, num_steps: int) -> dict[str, Any]:
    """Return the config overrides that end a job after `num_steps` train steps.

    Unless that is the job's own last step, rollout keeps starting groups. Otherwise the replicas would run empty
    in the last simulated steps, which the job itself does only at its end.
    """
    settings: dict[str, Any] = {"total_steps": num_steps}
    admission = job.policies["admission"].config
    if num_steps != job.experiment.total_steps and hasattr(admission, "beyond_last_step"):
        settings["policies.admission.beyond_last_step"] = True
    return settings

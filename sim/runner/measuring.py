"""Simulates one candidate config of a job and returns its metrics, for every command that compares configs.

A command that keeps its simulations, such as a sweep, calls `simulate` and reads them with `Measurement.of`.
The others call `measure`, which does both in a temporary folder.
"""

import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import isfinite, nan
from pathlib import Path
from typing import Any, Final

from libra.config.schema import ExperimentConfig
from libra.core.errors import UserError
from libra.core.findings import Finding, with_code
from libra.job.choices import EVERY_KIND
from libra.job.resolved import Resolved
from libra.migrations.findings import stored_notes, stored_warnings
from libra.policies.prediction.history import CompletedTrajectory
from libra.record.reader import Run
from libra.record.summary.text import is_estimate
from libra.workloads.table import WorkloadSource
from sim.runner.endings import FINISHED
from sim.runner.extent import SCALE_MODEL
from sim.runner.simulation import Watcher, simulate

ESTIMATE: Final[dict[str, Any]] = {"sim.estimate": True}
"""The setting under which a job is simulated only until its whole duration can be estimated."""

_MODEL_BATCH: Final = 256
"""The trajectories in a batch of a scale model, by default."""


@dataclass(frozen=True, slots=True)
class Measurement:
    """The metrics of one simulation, or the error that it failed with.

    Attributes:
        manifest: The run's manifest, which has its config and the expected error of its costs.
        cause: The structured form of `error`.
    """

    metrics: Mapping[str, float]
    error: str = ""
    manifest: Mapping[str, Any] = field(default_factory=dict[str, Any])
    cause: UserError | None = None

    @classmethod
    def of(cls, run: Run) -> "Measurement":
        """Read the metrics from a run's record. A run that was cut off counts as failed."""
        if run.manifest["exit_reason"] not in FINISHED:
            return cls({}, "the run was cut off at sim.max_sim_s; raise it")
        return cls(run.summary, manifest=run.manifest)

    @property
    def warnings(self) -> list[Finding]:
        """The run's warnings."""
        return stored_warnings(self.manifest)

    @property
    def is_estimate(self) -> bool:
        """Whether the simulation stopped early, so that its main metrics are estimates."""
        return is_estimate(self.metrics)

    @property
    def scale_note(self) -> str:
        """The note on what fraction of the replicas was simulated, or "" if all were."""
        return "".join(with_code(stored_notes(self.manifest), SCALE_MODEL))

    @property
    def is_scaled(self) -> bool:
        """Whether only a fraction of the replicas and of each batch was simulated (a scale model)."""
        return bool(self.scale_note)

    @property
    def sampling_error(self) -> float:
        """The half-width of the 95 % interval of the job's duration as a fraction, or 0 if it has none."""
        high = self.metrics.get("job_hours_high", nan)
        return high / self.metrics["job_hours"] - 1 if isfinite(high) else 0.0


def usual_scale(experiment: ExperimentConfig, model_batch: int = _MODEL_BATCH) -> int:
    """Return the `sim.scale` divisor that shrinks a batch to about `model_batch` trajectories, and at least 1."""
    return max(1, experiment.batch_size // model_batch)


def measure(
    job: Resolved,
    settings: Mapping[str, Any] | None = None,
    *,
    is_whole: bool = False,
    scale: int = 1,
    num_steps: int = 0,
    workload: WorkloadSource | None = None,
    evidence: Sequence[CompletedTrajectory] | None = None,
    watch: Watcher | None = None,
) -> Measurement:
    """Return a job's metrics, extrapolated from its first steps if possible, or its error. No record is kept.

    Args:
        settings: Config overrides, by dotted key. Settings that Libra chose automatically keep their values.
        is_whole: Simulate every step instead of extrapolating.
        scale: Simulate one in this many replicas, if the job can be scaled down.
        num_steps: Stop after this many train steps, which is enough to rank setups.
        workload: Trajectories to simulate instead of the job's own.
        evidence: The trajectory history to start with, instead of the job's.
        watch: An observer of the simulation.
    """
    try:
        extent = {"sim.estimate": not is_whole, "sim.scale": scale}
        job = job.vary({**(settings or {}), **extent}, "the estimate", keeps=EVERY_KIND)
        with tempfile.TemporaryDirectory(prefix="libra-") as folder:
            directory = Path(folder, "run")
            simulate(
                job,
                directory,
                level="summary",
                keep_stalled=False,
                evidence=evidence,
                watch=watch,
                num_steps=num_steps,
                workload=workload,
            )
            return Measurement.of(Run.open(directory))
    except UserError as error:
        return Measurement({}, str(error), cause=error)

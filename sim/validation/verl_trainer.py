"""Fits a verl job's trainer costs to the gaps between its rollouts, since its record has no train steps."""

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

import numpy as np

from libra.config.document import apply_overrides
from libra.config.reading.tree import Document
from libra.config.schema import ExperimentConfig
from libra.core.errors import UserError
from libra.cost.hardware import find_gpu
from libra.cost.regression import Floats, overhead_and_factor
from libra.cost.training.step_time import TrainCost, TrainCostConfig
from libra.frameworks.hosted import HostedJob, stored_job
from libra.frameworks.hosted_steps import steps_of
from libra.job.resolve import resolve
from libra.job.resolved import Resolved
from sim.backend.config import SimConfig
from sim.runner.simulation import simulate

_TIME_FACTOR: Final = "cost.train.time_factor"
_FIXED: Final = "cost.train.fixed_s"
_EFFICIENCY: Final = "cost.train.compute.trainer_efficiency"
_SLOWDOWNS: Final = (1, 2, 4, 8, 16, 32)
"""Candidate slowdown factors for the trainer's compute alone. Each is tried, because compute scales with the
token count while communication may not.
"""
_TIE_TOLERANCE: Final = 0.01
"""Two fits count as equally good if their errors differ by less than this fraction of the median gap between
rollouts.
"""
_HANDOVER: Final = (
    "cost.sync.handover_fixed_s",
    "cost.sync.publish_fixed_s",
    "cost.sync.load_fixed_s",
    "cost.transition.sleep_per_gpu_s",
    "cost.transition.wake_fixed_s",
)
"""The config keys of the fixed delays between two rollouts, excluding the trainer's own."""


class GapFit(NamedTuple):
    """Cost settings fitted to the gaps between rollouts, with the median measured and predicted gap."""

    settings: dict[str, float]
    num_gaps: int
    measured_s: float
    before_s: float
    after_s: float


def require_fittable(record: Path) -> None:
    """Raise `UserError` if a verl job's record cannot be used to fit costs.

    This is the case if its rollouts overlapped training, so that their times cannot be separated, or if its
    inference engines had no cost model.
    """
    hosted = stored_job(record)
    if not isinstance(hosted, HostedJob):
        return
    fix = "give it to `libra advise`, which fits its whole steps"
    if not hosted.is_priced:
        raise UserError("its engines could not be modelled when it was recorded", place=record, fix=fix)
    if hosted.job().deployment.mode.staleness:
        raise UserError(
            "is of an asynchronous job, whose rollouts overlap its training", place=record, fix=fix
        )


def fit_gaps(record: Path, settings: dict[str, Any]) -> GapFit | None:
    """Fit a verl job's trainer costs to the time between its rollout phases, when the trainer runs.

    Returns None unless the record is of a verl job with several steps. `settings` contains the costs fitted
    so far.
    """
    if stored_job(record) is None:
        return None
    steps = steps_of(record)
    measured_s, mean_tokens = steps.gaps_s, steps.mean_tokens[:-1]
    if not len(measured_s):
        return None
    usual_s = float(np.median(measured_s))
    before_s, handover_s = _gap(record, settings)
    fitted: dict[str, float] = {}
    if handover_s > usual_s / 2:  # This job switches its GPUs between phases faster than assumed.
        fitted = dict.fromkeys(_HANDOVER, 0.0)
        handover_s = _gap(record, settings | fitted)[1]
    trainer_s = np.maximum(measured_s - handover_s, measured_s / 10)
    experiment = _resolved(record, settings).experiment
    fits = [_fit_trainer(experiment, mean_tokens, trainer_s, slowdown) for slowdown in _SLOWDOWNS]
    errors_s = [float(np.median(np.abs(seconds - trainer_s))) for _, seconds in fits]
    best = next(
        at for at, error_s in enumerate(errors_s) if error_s <= min(errors_s) + _TIE_TOLERANCE * usual_s
    )
    fitted |= {key: float(f"{value:.4g}") for key, value in fits[best][0].items()}
    return GapFit(fitted, len(measured_s), usual_s, before_s, handover_s + float(np.median(fits[best][1])))


def _fit_trainer(
    experiment: ExperimentConfig, mean_tokens: Floats, trainer_s: Floats, slowdown: float
) -> tuple[dict[str, float], Floats]:
    """Fit the trainer's fixed overhead and time factor to the measured step times, `trainer_s`.

    The modelled compute efficiency is first divided by `slowdown`. Returns the settings and each step's
    predicted time.
    """
    cost = experiment.cost.train
    compute = replace(cost.compute, trainer_efficiency=cost.compute.trainer_efficiency / slowdown)
    own = {_EFFICIENCY: compute.trainer_efficiency} if slowdown > 1 else {}
    plain = replace(cost, compute=compute, time_factor=1.0, fixed_s=0.0)
    work_s = np.array([_train_s(experiment, plain, each) for each in mean_tokens])
    fixed_s, factor = overhead_and_factor(work_s, trainer_s, cost.fixed_s)
    return own | {_TIME_FACTOR: factor, _FIXED: fixed_s / factor}, fixed_s + factor * work_s


def _train_s(experiment: ExperimentConfig, config: TrainCostConfig, mean_tokens: float) -> float:
    gpu, per_node = find_gpu(experiment.hardware_config), experiment.cluster.gpus_per_node
    cost = TrainCost(gpu, experiment.model, experiment.train_layout(), config, per_node)
    return cost.step_s(experiment.batch_size * mean_tokens, mean_tokens)


def _gap(record: Path, settings: dict[str, Any]) -> tuple[float, float]:
    """Simulate two training steps, and return the seconds between their rollout phases: (total, not training)."""
    resolved = _resolved(record, settings)
    with TemporaryDirectory() as scratch:
        simulate(resolved, Path(scratch) / "run", on_problem=lambda problem: None)
        steps = steps_of(Path(scratch) / "run")
    gap_s = float(steps.gaps_s[0])
    experiment = resolved.experiment
    return gap_s, gap_s - _train_s(experiment, experiment.cost.train, float(steps.mean_tokens[0]))


def _resolved(record: Path, settings: dict[str, Any]) -> Resolved:
    workload = {"kind": "run", "path": str(record.resolve()), "order": "file", "num_epochs": 2}
    document = Document({"workload": workload, "total_steps": 2})
    apply_overrides(document, settings, "calibration")
    return resolve(document, {"sim": SimConfig})

"""Fits the trainer of a verl job to the time between its rollouts, since its record has no train steps."""

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

import numpy as np

from libra._frameworks.hosted import HostedJob, stored_job
from libra._frameworks.hosted_steps import steps_of
from libra.config._completion.job import job_of
from libra.config.document import Document, apply_overrides
from libra.config.resolve import Resolved
from libra.config.schema import ExperimentConfig
from libra.core.errors import UserError
from libra.cost._regression import Floats, overhead_and_factor
from libra.cost.hardware import find_gpu
from libra.cost.training.step_time import TrainCost, TrainCostConfig
from sim.model.config import SimConfig
from sim.runner.simulation import simulate

_TIME_FACTOR: Final = "cost.train.time_factor"
_FIXED: Final = "cost.train.fixed_s"
_EFFICIENCY: Final = "cost.train.compute.trainer_efficiency"
_SLOWDOWNS: Final = (1, 2, 4, 8, 16, 32)
"""Of computing alone. They are tried in turn, since only computing follows the tokens, and communication may not."""
_CLOSE: Final = 0.01
"""Fits are alike if their errors differ by less than this share of a gap."""
_HANDOVER: Final = (
    "cost.sync.handover_fixed_s",
    "cost.sync.publish_fixed_s",
    "cost.sync.load_fixed_s",
    "cost.transition.sleep_per_gpu_s",
    "cost.transition.wake_fixed_s",
)
"""The constant parts of the time between two rollouts, besides the trainer's own."""


class GapFit(NamedTuple):
    """The times are medians over `num_gaps` gaps."""

    settings: dict[str, float]
    num_gaps: int
    measured_s: float
    before_s: float
    after_s: float


def require_fittable(record: Path) -> None:
    """Raise UserError for the record of a verl job whose times cannot be told apart, or not be priced."""
    hosted = stored_job(record)
    if not isinstance(hosted, HostedJob):
        return
    fix = "give it to `libra advise`, which fits its whole steps"
    if not hosted.is_priced:
        raise UserError("its engines could not be priced when it was recorded", place=record, fix=fix)
    if hosted.job().deployment.mode.staleness:
        raise UserError(
            "is of an asynchronous job, whose rollouts overlap its training", place=record, fix=fix
        )


def fit_gaps(record: Path, settings: dict[str, Any]) -> GapFit | None:
    """Return the fit, or None unless this is a verl job of several steps. settings: those fitted so far."""
    if stored_job(record) is None:
        return None
    steps = steps_of(record)
    measured_s, mean_tokens = steps.gaps_s, steps.mean_tokens[:-1]
    if not len(measured_s):
        return None
    usual_s = float(np.median(measured_s))
    before_s, handover_s = _gap(record, settings)
    fitted: dict[str, float] = {}
    if handover_s > usual_s / 2:  # This job hands its GPUs over faster than is assumed.
        fitted = dict.fromkeys(_HANDOVER, 0.0)
        handover_s = _gap(record, settings | fitted)[1]
    trainer_s = np.maximum(measured_s - handover_s, measured_s / 10)
    experiment = _resolved(record, settings).experiment
    fits = [_fit_trainer(experiment, mean_tokens, trainer_s, slowdown) for slowdown in _SLOWDOWNS]
    errors_s = [float(np.median(np.abs(seconds - trainer_s))) for _, seconds in fits]
    best = next(at for at, error_s in enumerate(errors_s) if error_s <= min(errors_s) + _CLOSE * usual_s)
    fitted |= {key: float(f"{value:.4g}") for key, value in fits[best][0].items()}
    return GapFit(fitted, len(measured_s), usual_s, before_s, handover_s + float(np.median(fits[best][1])))


def _fit_trainer(
    experiment: ExperimentConfig, mean_tokens: Floats, trainer_s: Floats, slowdown: float
) -> tuple[dict[str, float], Floats]:
    """Return the settings of a trainer that computes so much more slowly, and its time for each step."""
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
    """Simulate two steps. Returns the time between their rollouts, and the part of it that is not the trainer's."""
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
    return job_of(document, {"sim": SimConfig}).resolved

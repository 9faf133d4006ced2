"""Fits an experiment's `cost` settings to a recorded run, for `python -m sim calibrate --run`.

The cost models still determine how each duration scales with layout and size. Engine steps and train steps
get one factor per term that the record can identify, and every other duration is fitted through a single
setting. The fits are robust to outliers, such as a first step that compiles kernels.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import numpy as np

from libra.config.schema import ExperimentConfig
from libra.core.errors import UserError
from libra.cost.regression import overhead_and_factor
from libra.job.resolved import Resolved
from libra.record.reader import Run
from sim.backend.cluster import build_backend
from sim.validation.engine_factors import FACTORS_KEY, fit_engines
from sim.validation.sizes import ranges, recorded_sizes
from sim.validation.tables import pauses_for_loads
from sim.validation.train_steps import RecordedSteps
from sim.validation.validate import action_durations, experiment_of, open_verified
from sim.validation.verl_trainer import fit_gaps, require_fittable

_TIME_FACTOR: Final = "cost.train.time_factor"
_FIXED: Final = "cost.train.fixed_s"

Model = Callable[[Resolved], Sequence[float]]
"""A function that predicts the seconds of each measured operation under a given config."""


@dataclass(frozen=True, slots=True)
class Fitted:
    """A fitted cost setting, with the measured duration and the predictions before and after the fit.

    The times are means or medians over `count` measurements.
    """

    what: str
    key: str
    value: float
    count: int
    measured_s: float
    before_s: float
    after_s: float


@dataclass(slots=True)
class RunCalibration:
    """The cost settings fitted to a recorded run, as a mapping of `--set` key paths to values."""

    run: Run
    settings: dict[str, Any] = field(default_factory=dict[str, Any])
    rows: list[Fitted] = field(default_factory=list[Fitted])

    def resolved(self, more: dict[str, Any] | None = None) -> Resolved:
        """Return the run's config and workload, with the settings fitted so far and `more` applied."""
        return experiment_of(self.run).vary(self.settings | (more or {}), "calibration")

    def fit(self, what: str, key: str, measured: Sequence[float], model: Model, least: float = 0.0) -> None:
        """Fit the cost setting `key` so that `model` predicts the measured durations, in seconds.

        `model` must be linear in the setting, and the fit is skipped unless every prediction grows with it.
        `what` labels the report row, and `least` is the setting's minimum.
        """
        if not len(measured):
            return
        at_one, at_two = (np.array(model(self.resolved({key: value}))) for value in (1.0, 2.0))
        if not (at_two > at_one).all():
            return
        before = model(self.resolved())
        value = max(least, float(np.median(1 + (np.array(measured) - at_one) / (at_two - at_one))))
        self._keep(what, {key: value}, measured, before, model)

    def _keep(
        self,
        what: str,
        values: dict[str, float],
        measured: Sequence[float],
        before: Sequence[float],
        model: Model,
    ) -> None:
        self.settings |= {key: float(f"{value:.4g}") for key, value in values.items()}
        times = [float(np.median(each)) for each in (measured, before, model(self.resolved()))]
        self.rows += [Fitted(what, key, self.settings[key], len(measured), *times) for key in values]

    def _fit_train_steps(self, steps: RecordedSteps) -> None:
        """Fit the train step's fixed overhead and the multiplier on its compute time.

        With streaming training, each chunk of a batch pays the overhead.
        """
        if not steps.seconds:
            return
        once, twice = (
            np.array(steps.modelled_s(self.resolved({_TIME_FACTOR: factor, _FIXED: 0.0})))
            for factor in (1.0, 2.0)
        )
        work_s = twice - once
        if not work_s.any():  # Every group was skipped.
            self.fit("train step", _FIXED, steps.seconds, steps.modelled_s)
            return
        seconds = np.array(steps.seconds) - (once - work_s)  # Offload time is not scaled by the factor.
        assumed_s = self.resolved().experiment.cost.train.fixed_s
        fixed_s, factor = overhead_and_factor(work_s, seconds, assumed_s)
        values = {_TIME_FACTOR: factor, _FIXED: fixed_s / factor}
        self._keep("train step", values, steps.seconds, steps.modelled_s(self.resolved()), steps.modelled_s)


def calibrate_run(directory: Path) -> RunCalibration:
    """Fit cost settings to the operations recorded in a run, raising `UserError` if the run is unsuitable.

    `directory` is a run record or a training job's folder.
    """
    calibration = RunCalibration(open_verified(directory))
    if not len(calibration.run.turns):
        raise UserError(f"{directory}: has no turn to fit costs to; give a run that generated something")
    require_fittable(calibration.run.directory)
    steps = RecordedSteps(calibration.run, calibration.resolved().experiment)
    calibration._fit_train_steps(steps)
    calibration.fit(
        "weight publication",
        "cost.sync.publish_fixed_s",
        steps.published_s,
        lambda resolved: [build_backend(resolved).publish_s] * len(steps.published_s),
    )
    colocation = calibration.resolved({}).experiment.colocation_cost()
    of_engines = _engine_transitions(calibration.run, pauses=colocation is not None and colocation.pauses)
    for what, key, measured, model in (*of_engines, *_trainer_transitions(calibration.run)):
        calibration.fit(what, key, measured, model)
    calibration.settings[FACTORS_KEY], rows = fit_engines(calibration.run, calibration.resolved)
    calibration.rows += [Fitted(row[0], FACTORS_KEY, *row[1:]) for row in rows]
    if gaps := fit_gaps(calibration.run.directory, calibration.settings):
        calibration.settings |= gaps.settings
        calibration.rows += [Fitted("between rollouts", *each, *gaps[1:]) for each in gaps.settings.items()]
    calibration.settings["cost.fitted_sizes"] = ranges(recorded_sizes(calibration.run))
    return calibration


def _engine_transitions(run: Run, *, pauses: bool) -> Iterator[tuple[str, str, list[float], Model]]:
    events: Any = run.events
    actions: Any = run.actions
    ready = events[events["type"] == "ReplicaReady"].drop_duplicates("replica_id")
    tp_of = ready.set_index("replica_id")["tp"]

    def wake_s(experiment: ExperimentConfig, tp: int) -> float:
        colocation = experiment.colocation_cost()
        return colocation.wake_s(tp) if colocation else 0.0

    def sleep_s(experiment: ExperimentConfig, tp: int) -> float:
        colocation = experiment.colocation_cost()
        return colocation.sleep_s(tp) if colocation else experiment.transition_cost().sleep_s(tp, 2)

    sleep_key, wake_key = ("pause_s", "resume_s") if pauses else ("sleep_per_gpu_s", "wake_fixed_s")
    kinds: list[tuple[str, str, str, Callable[[ExperimentConfig, int], float]]] = [
        ("weight load", "sync.load_fixed_s", "LoadWeights", lambda e, tp: e.sync_cost().load_s(tp)),
        ("engine sleep", f"transition.{sleep_key}", "SleepReplica", sleep_s),
        ("engine wake", f"transition.{wake_key}", "WakeReplica", wake_s),
        (
            "engine start",
            "transition.start_warm_s",
            "StartReplica",
            lambda e, tp: e.transition_cost().start_s(tp, warm=True),
        ),
    ]
    for what, key, action, price in kinds:
        seconds = action_durations(run, action)
        if action == "LoadWeights":
            loads = pauses_for_loads(run)
            seconds = loads["finished_s"] - loads["started_s"]
        sizes = tp_of[actions.set_index("action_id").loc[seconds.index, "replica_id"]].tolist()

        def model(resolved: Resolved, price: Any = price, sizes: Any = sizes) -> list[float]:
            by_size = {tp: price(resolved.experiment, int(tp)) for tp in set(sizes)}
            return [by_size[tp] for tp in sizes]

        yield what, f"cost.{key}", seconds.tolist(), model


def _trainer_transitions(run: Run) -> Iterator[tuple[str, str, list[float], Model]]:
    """Yield the measured pauses and the cost model for each kind of trainer resize.

    A resize that changes the number of borrowed rollout replicas is a join or a leave. Any other is a
    restart.
    """
    events: Any = run.events
    actions: Any = run.actions
    asked = actions[actions["type"] == "ResizeTrainer"].set_index("action_id")
    pauses: dict[str, list[float]] = {"restart": [], "join": [], "leave": []}
    num_lent = 0
    for row in events[events["type"] == "TrainerResized"].itertuples():
        lent = len(asked.loc[row.closes, "lent"])
        kind = "restart" if lent == num_lent else "join" if lent > num_lent else "leave"
        pauses[kind].append(float(row.finished_s - row.started_s))
        num_lent = lent
    for kind, key in (("restart", "join_boot_s"), ("join", "join_quorum_s"), ("leave", "leave_s")):

        def model(resolved: Resolved, kind: str = kind) -> list[float]:
            cost, layout = resolved.experiment.transition_cost(), resolved.experiment.train_layout()
            by_kind = {
                "restart": cost.restart().stall_s,
                "join": cost.join(layout).stall_s,
                "leave": cost.config.leave_s,
            }
            return [by_kind[kind]] * len(pauses[kind])

        yield f"trainer {kind}", f"cost.transition.{key}", pauses[kind], model

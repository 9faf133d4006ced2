"""Warns when a simulation extrapolates beyond the workload on which its costs were calibrated.

Calibration stores the range of several sizes, such as tokens per step and prompt length. The simulation's
mean of each size is compared with that range.
"""

from array import array
from collections.abc import Mapping, Sequence
from math import ceil
from typing import Any, Final, TypeAlias

import numpy as np

from libra.config.schema import ExperimentConfig
from libra.core import events as ev
from libra.core.actions import Step
from libra.core.findings import Finding
from libra.job.resolved import Resolved
from libra.planner.evaluation import NUM_STEPS
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Plan
from sim.runner.plan_steps import StepSimulator

EXTRAPOLATED: Final = "extrapolated"
"""The code of the warnings that a run lies outside the sizes of its calibration."""
_MARGIN: Final = 1.25
"""The factor by which a mean may lie outside the calibrated range without a warning."""
_STEPS_PER_VERSION: Final = 2
"""The number of train steps in a short simulation, per weight version that can be in flight."""
TURN: Final = ("replica_id", "started_s", "finished_s", "prompt_tokens", "output_tokens")

Sizes: TypeAlias = dict[str, tuple[Any, Any]]
"""The (values, weights) of each workload size, by name."""


class SizeWatch:
    """Collects turn and batch sizes during a simulation, to compare with the calibrated ranges.

    It observes events, because the simulation may record no tables.
    """

    def __init__(self, experiment: ExperimentConfig) -> None:
        self._experiment = experiment
        self._turns, self._steps = array("d"), array("d")
        self._tp_sizes: set[int] = set()

    def on_step(self, step: Step) -> None:
        """Record any turn lengths, batch size or TP size in the event that the controller just handled."""
        match event := step.event:
            case ev.TurnFinished():
                self._turns.extend([*(getattr(event, name) for name in TURN), True])
            case ev.TurnFailed() if event.started_s >= 0:
                self._turns.extend((event.replica_id, event.started_s, event.failed_s, 0, 0, False))
            case ev.TrainStepFinished():
                self._steps.extend((event.num_trajectories, event.num_tokens))
            case ev.ReplicaReady():
                self._tp_sizes.add(event.tp)
            case _:
                pass

    def warnings(self) -> list[Finding]:
        """Return warnings for token counts, batch sizes and TP sizes that calibration did not cover."""
        cost, speculation = self._experiment.cost, self._experiment.heterogeneous_rollout.engine.speculation
        turns, steps = np.reshape(self._turns, (-1, len(TURN) + 1)), np.reshape(self._steps, (-1, 2))
        found = outside(
            cost.fitted_sizes,
            sizes_from(turns, steps, speculation.enabled * speculation.num_speculative_tokens),
        )
        if others := sorted(self._tp_sizes - cost.rollout.step_time_factors.keys()):
            text = (
                f"the costs were fitted to a run without engines of TP {', '.join(map(str, others))}, which keep "
                "their uncalibrated times"
            )
            found.append(Finding.warning(EXTRAPOLATED, text, "calibrate on a run that has them"))
        return found


def plan_warnings(
    resolved: Resolved, plan: Plan, sizes: TrajectorySizes, settings: Mapping[str, Any] | None = None
) -> list[Finding]:
    """Return warnings if a plan's workload is outside the range on which the costs were calibrated.

    An analytic prediction has no turns to measure, so a few steps of the plan are simulated. Nothing runs if
    the costs were not calibrated on a run.

    Args:
        settings: Config overrides, by dotted key.
    """
    experiment = resolved.experiment
    if not experiment.cost.fitted_sizes:
        return []
    watch = SizeWatch(experiment)
    num_steps = min(
        experiment.total_steps, _STEPS_PER_VERSION * (ceil(experiment.batches_ahead) + 1), NUM_STEPS
    )
    StepSimulator(resolved, settings).simulate_plan(plan, sizes, num_steps, watch.on_step)
    return watch.warnings()


def outside(seen: Mapping[str, Sequence[float]], sizes: Sizes) -> list[Finding]:
    """Return one warning listing the workload statistics whose means are out of range, or [].

    Args:
        seen: Each statistic's (min, max) during calibration. Means may exceed it by the factor `_MARGIN`.
    """
    parts: list[str] = []
    for name, (values, weights) in sizes.items():
        least, most = seen.get(name, (0, np.inf))
        if not least / _MARGIN <= (mean := np.average(values, weights=weights)) <= most * _MARGIN:
            span = f"{least:,.0f}" if least == most else f"{least:,.0f} to {most:,.0f}"
            parts.append(f"{name.replace('_', ' ')} {mean:,.0f} (fitted: {span})")
    if not parts:
        return []
    text = f"the costs were fitted to other sizes, so times are extrapolated: {', '.join(parts)}"
    return [Finding.warning(EXTRAPOLATED, text, "fit to a run more like this one")]


def sizes_from(turns: Any, steps: Any, draft_tokens: int) -> Sizes:
    """Compute the values and weights of workload statistics, such as prompt length and batch size.

    Args:
        turns: One row per turn, with the `TURN` columns and whether the turn finished.
        steps: One row per train step, with its trajectory count and token count.
    """
    replica_id, started_s, ended_s, prompt_tokens, output_tokens, is_finished = turns.T
    changes = np.repeat([1, -1], len(turns))
    times = np.concatenate([started_s, ended_s])
    order = np.lexsort((times, np.tile(replica_id, 2)))
    running = np.cumsum(changes[order])[:-1]  # Returns to 0 after each replica's last turn.
    sizes = {
        "trajectories_per_step": (steps[:, 0], np.ones(len(steps))),
        "tokens_per_step": (steps[:, 1], np.ones(len(steps))),
        "prompt_tokens": (prompt_tokens, is_finished),
        "output_tokens": (output_tokens, is_finished),
        "sequences_per_engine": (running, np.where(running > 0, np.diff(times[order]), 0.0)),
        "draft_tokens": (np.array([draft_tokens]), np.ones(1)),
    }
    return {name: (values, weights) for name, (values, weights) in sizes.items() if weights.any()}

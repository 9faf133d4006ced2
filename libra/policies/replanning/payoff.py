"""Decides whether a change of GPU plan pays, and asks for a simulation if the step time model cannot tell.

A change pays if

    (gain per step - error of the prediction) * steps that the plan lasts  >  its stall + the stall of the way back

The gain is predicted for the lengths that the trend gives halfway through those steps.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from libra.core import events as ev
from libra.core.actions import DeclinePlan, SolvePlan
from libra.core.views import ClusterView
from libra.planner.config import PlannerConfig
from libra.planner.problem import Plan
from libra.planner.step_model import StepModel
from libra.planner.transition import Transition
from libra.policies.replanning.corrections import Corrections
from libra.policies.replanning.lending import Drains
from libra.policies.replanning.length_history import LengthHistory

_MODEL_ERROR: Final = 0.12
"""The fraction of a step by which the step time model may misjudge a gain. It is about the model's worst
error over the splits of one cluster (docs/studies/replanning.md).
"""
_SIMULATION_ERROR: Final = 0.02
"""The same for a simulation of both plans on equal trajectories."""
_MOSTLY_KNOWN: Final = 0.75
_LENGTH_CHANGE_FACTOR: Final = 1.5
"""The factor by which trajectory lengths must change before a clearly better plan may lose its advantage."""


@dataclass(frozen=True, slots=True)
class Offer:
    """A plan that the solver proposes.

    Attributes:
        running: The plan in effect, in which lent replicas belong to the trainer.
        gain_s: The seconds per step that the solver predicts it to save.
        stall_s: The time that the change costs the run.
        changed_at: The train step of the last change.
    """

    event: ev.PlanReady
    plan: Plan
    running: Plan
    gain_s: float
    stall_s: float
    changed_at: int


def stall_s(change: Transition, leaving: Drains) -> float:
    """Return the time that a change costs the run, including the contexts that it has to compute again."""
    prefill_gpu_s = sum(
        waits.prefill_gpu_s for replica, waits in leaving.items() if replica in change.touched
    )
    return change.stall_s + prefill_gpu_s / change.after.plan.rollout_gpus


class Payoff:
    """Weighs the gain of each proposed plan against the cost of changing to it.

    Args:
        request: Builds a request to the solver, for the lengths that are expected so many steps ahead.
    """

    def __init__(
        self,
        config: PlannerConfig,
        total_steps: int,
        history: LengthHistory,
        corrections: Corrections,
        request: Callable[[ClusterView, float], SolvePlan],
    ) -> None:
        self._config, self._total_steps = config, total_steps
        self._history, self._corrections, self._request = history, corrections, request
        self._checked_at: int | None = None  # The step of the last request to simulate.
        self._until_step = 0  # The end of the steps for which the pending simulation predicts.

    def objection_if_measured(self, offer: Offer, view: ClusterView) -> tuple[DeclinePlan, ...]:
        """Return why not to go back to a plan that was measured to be faster, or nothing if that pays."""
        steps = self._steps_to_gain(offer, view, is_plain=True)
        return _unless_repaid(offer.gain_s, steps, self._cost_s(offer.stall_s), "measured")

    def objection_if_simulated(
        self, offer: Offer, view: ClusterView, *, is_check: bool
    ) -> tuple[DeclinePlan, ...]:
        """Return why not to apply a plan whose gain was simulated, or nothing if it pays.

        Args:
            is_check: Whether this is the simulation that `objection_if_modelled` asked for.
        """
        steps = self._until_step - view.trainer.version if is_check else self._steps_to_gain(offer, view)
        if steps < 1:
            return (DeclinePlan("its simulation came after the steps that it predicts"),)
        gain_s = offer.gain_s - _SIMULATION_ERROR * offer.event.current_step_s
        return _unless_repaid(gain_s, steps, self._cost_s(2 * offer.stall_s), "simulated, less its error")

    def objection_if_modelled(self, offer: Offer, view: ClusterView) -> tuple[DeclinePlan | SolvePlan, ...]:
        """Return why not to apply a plan whose gain the step time model predicts, or nothing if it pays.

        If the model's error could decide that, the actions include a request to simulate both plans.

        Raises:
            UserError: If the step time cannot be predicted.
        """
        steps, cost_s = self._steps_to_gain(offer, view), self._cost_s(2 * offer.stall_s)
        halfway = max(steps, self._config.plan_interval) / 2
        gain_s, train_error = self._gain_s(offer, view, halfway), self._corrections.train_error
        error_s = (_MODEL_ERROR + train_error) * offer.event.current_step_s
        if (min(gain_s, offer.gain_s) - error_s) * steps > cost_s:
            return ()
        if (gain_s + error_s) * steps <= cost_s:
            return _unless_repaid(gain_s, steps, cost_s, "predicted")
        step = view.trainer.version
        doubt = "whether it pays is within the error of the step time model"
        if self._checked_at is not None and step - self._checked_at < self._config.plan_interval:
            return (DeclinePlan(f"{doubt}, and a plan was already simulated at step {self._checked_at}"),)
        self._checked_at, self._until_step = step, step + steps
        asked = self._request(view, halfway)
        # The measured speed of training is uncertain, so err on the side that favours the running plan.
        against = 1 if offer.plan.train_gpus < offer.running.train_gpus else -1
        check = replace(
            asked,
            train_scale=asked.train_scale * (1 + train_error) ** against,
            wanted_train_gpus=offer.plan.train_gpus,
            wanted_rollout_tp=offer.plan.rollout_tp,
            checked_layout=offer.event.train_layout,
        )
        return DeclinePlan(f"{doubt}, so it is simulated first"), check

    def _gain_s(self, offer: Offer, view: ClusterView, ahead_steps: float) -> float:
        """Return the gain per step for the lengths that the trend gives so many steps ahead."""
        now, later = (
            StepModel(self._corrections.known, self._history.sizes(view, each))
            for each in (None, ahead_steps)
        )
        now_s, later_s = (
            each.predict(offer.running).step_s - each.predict(offer.plan).step_s for each in (now, later)
        )
        return offer.gain_s + later_s - now_s

    def _cost_s(self, estimate_s: float) -> float:
        given_s = self._config.reconfiguration_cost_s
        return estimate_s if given_s is None else given_s

    def _steps_to_gain(self, offer: Offer, view: ClusterView, *, is_plain: bool = False) -> int:
        """Return the steps for which a new plan is assumed to last."""
        lasted = max(self._config.plan_interval, view.trainer.version - offer.changed_at)
        lasts, plain = float(lasted), self._config.plain_gain_ratio
        if plain is not None and self._knows_most_lengths(view):
            plain_s = plain * offer.event.current_step_s
            if is_plain or offer.gain_s >= plain_s:
                lasts = max(lasts, self._history.steps_to_change_by(_LENGTH_CHANGE_FACTOR))
            if lasts < 2 * lasted and self._gain_s(offer, view, lasted) >= plain_s:
                lasts = 2 * lasted
        return int(min(lasts, self._total_steps - view.trainer.version))

    def _knows_most_lengths(self, view: ClusterView) -> bool:
        """Return whether most of the run's first batches have finished, so that long trajectories have been seen.

        At that point the trainer is waiting for stragglers, so restarting it for a new plan costs least.
        """
        num_trained = view.trainer.version - view.first_version
        return (
            self._history.is_settled or num_trained >= _MOSTLY_KNOWN * self._corrections.known.cycle.num_steps
        )


def _unless_repaid(gain_s: float, steps: int, cost_s: float, source: str) -> tuple[DeclinePlan, ...]:
    if gain_s * steps > cost_s:
        return ()
    return (
        DeclinePlan(f"it gains {gain_s * steps:.1f} s in {steps} steps, and costs {cost_s:.1f} s ({source})"),
    )

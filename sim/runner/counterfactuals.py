"""Measures the gain from each plan transition or GPU loan with counterfactual runs (twins).

A twin repeats the run with the planning policy disabled just before one change, so it has only the earlier
changes. A change's gain is the time difference between two consecutive twins. The gains therefore sum to the
net gain and include every pause.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from math import nan
from typing import Any, Final

from libra.core import actions as act
from libra.core import events as ev
from libra.core.errors import PolicyError, UserError
from libra.core.ids import ReplicaStatus
from libra.core.invariants import InvariantViolation
from libra.core.step import Step
from libra.core.views import ClusterView
from libra.job.resolved import Resolved
from libra.policies.base import Policy
from libra.policies.guard import ignored_by
from libra.policies.prediction.history import CompletedTrajectory
from libra.record.summary.changes import predicted_loss
from libra.record.trajectory_history import RunHistory
from sim.backend.cluster import build_backend
from sim.backend.driver import SimDriver
from sim.engine.clock import to_seconds
from sim.runner.assembly import make_driver
from sim.runner.endings import FINISHED
from sim.runner.evaluation.steps import StepSimulator

_CHANGING: Final = (act.DrainReplica, act.StopReplica, act.StartReplica, act.SleepReplica, act.ResizeTrainer)
_TRANSITIONAL_STATUSES: Final = frozenset(
    {ReplicaStatus.STARTING, ReplicaStatus.DRAINING, ReplicaStatus.DRAINED, ReplicaStatus.STOPPING}
)
_NOTABLE_LOSS: Final = 0.01


@dataclass(slots=True)
class Change:
    """A plan transition, or a loan of rollout GPUs to the trainer until their return.

    Changes in quick succession count as one. A new one can begin only after a train step has ended with no
    change in progress.
    """

    began_s: float
    is_loan: bool = False


class ChangeLog:
    """Records when a run's planning policy starts each plan transition or GPU loan."""

    def __init__(self) -> None:
        self.changes: list[Change] = []
        self.warnings: list[str] = []
        self._planner_name = ""
        self._view: ClusterView | None = None
        self._is_under_way = self._has_lent = False

    def begin(self, resolved: Resolved, driver: SimDriver) -> None:
        """Attach to the driver before the run starts."""
        self._planner_name = type(resolved.policies_of(driver.controller)["planning"]).__name__
        self._view = driver.view

    def on_step(self, step: Step) -> None:
        """Check one controller step for the start or end of a plan transition or GPU loan."""
        is_step_end = isinstance(step.event, ev.TrainStepFinished)
        if not (is_step_end or self._planner_name in step.policies):
            return
        named = zip(step.actions, step.policies, strict=True)
        own = [each for each, name in named if name == self._planner_name and isinstance(each, _CHANGING)]
        if not own:
            if is_step_end and self._is_settled():
                self._is_under_way = False
            return
        if not self._is_under_way:
            self._is_under_way = True
            self.changes.append(Change(step.now_s))
        if isinstance(plan := step.event, ev.PlanReady):
            self.warnings += filter(None, [predicted_loss(plan.current_step_s, plan.step_s)])
        for action in own:
            if isinstance(action, act.ResizeTrainer):
                self._has_lent = bool(action.lent)
                self.changes[-1].is_loan |= self._has_lent

    def _is_settled(self) -> bool:
        assert self._view is not None
        statuses = {each.status for each in self._view.replicas.values()}
        return not (self._has_lent or self._view.trainer.resizing or statuses & _TRANSITIONAL_STATUSES)


@dataclass(frozen=True, slots=True)
class Verdict:
    """The measured benefit of a run's plan transitions and GPU loans.

    Attributes:
        entry: The results to store in the manifest.
        gain: The fraction of run time saved, or NaN.
    """

    entry: dict[str, Any]
    gain: float
    warnings: tuple[str, ...]


def judge(
    resolved: Resolved,
    driver: SimDriver,
    changes: Sequence[Change],
    max_twins: int,
    evidence: Sequence[CompletedTrajectory],
    on_progress: Callable[[float], None] | None,
) -> Verdict:
    """Measure the time that each plan change saved, by rerunning without it and all later changes.

    Args:
        driver: The driver of the finished run.
        max_twins: The maximum number of reruns. The last rerun measures all remaining changes together.
        evidence: The trajectory history that the run started with.
    """
    judged = changes[:max_twins]
    num_steps = driver.view.trainer.version
    times_s = [_twin_s(resolved, each.began_s, num_steps, evidence, on_progress) for each in judged]
    times_s.append(to_seconds(driver.clock.now))
    rows: list[dict[str, Any]] = []
    for i, change in enumerate(judged):
        covered = changes[i:] if change is judged[-1] else [change]
        num_loans = sum(each.is_loan for each in covered)
        counts = {"num_changes": len(covered) - num_loans, "num_loans": num_loans}
        rows.append(
            {"began_s": change.began_s, **counts, "saved_s": _nan_to_none(times_s[i] - times_s[i + 1])}
        )
    without_s, with_s = times_s[0], times_s[-1]
    warnings: list[str] = []
    if with_s > (1 + _NOTABLE_LOSS) * without_s:
        warnings.append(
            f"replanning and loans make this run {100 * (with_s / without_s - 1):.1f} % longer: "
            f"{with_s:,.0f} s, against {without_s:,.0f} s in a twin run without them"
        )
    return Verdict(
        {"without_s": _nan_to_none(without_s), "changes": rows}, 1 - with_s / without_s, tuple(warnings)
    )


def _nan_to_none(seconds: float) -> float | None:
    return seconds if seconds == seconds else None


def _twin_s(
    resolved: Resolved,
    silent_from_s: float,
    num_steps: int,
    evidence: Sequence[CompletedTrajectory],
    on_progress: Callable[[float], None] | None,
) -> float:
    """Return the duration of a rerun with planning disabled from `silent_from_s` on.

    Returns NaN if the rerun does not complete `num_steps` steps.
    """
    chosen = resolved.policies["planning"]

    def silenced(*arguments: Any, **asked: Any) -> Policy:
        return _Silenced(chosen.entry.policy(*arguments, **asked), silent_from_s)

    planning = replace(chosen, entry=replace(chosen.entry, policy=silenced))
    twin = replace(resolved, policies={**resolved.policies, "planning": planning})
    world = build_backend(resolved, evaluate=StepSimulator(resolved))
    learnt = RunHistory(evidence, None, say=lambda note: None, sync_every=0)
    driver = make_driver(twin, world, lambda step: None, on_progress, learnt)
    try:
        reason = driver.run()
    except (PolicyError, InvariantViolation, UserError):
        # The main run has finished, and must not fail because of a counterfactual.
        return nan
    has_finished = reason.value in FINISHED and driver.view.trainer.version == num_steps
    return to_seconds(driver.clock.now) if has_finished else nan


class _Silenced:
    """A wrapper that stops calling a policy from `silent_from_s` on."""

    def __init__(self, policy: Policy, silent_from_s: float) -> None:
        self._policy, self._silent_from_s = policy, silent_from_s
        self.wrapped_policy: object = getattr(policy, "wrapped_policy", policy)
        self.ignores = ignored_by(policy)

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterable[act.Action]:
        return () if now >= self._silent_from_s else self._policy.on_event(now, event, view)

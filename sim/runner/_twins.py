"""Judges a simulated run's changes of plan and loans against twin runs without them.

A twin is the same run, whose planning policy falls silent just before one change. It thus has the earlier changes,
and none of the later ones. A change gains the difference between the times of two neighbouring twins, so the gains
add up to the net gain, and every pause is included.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from math import nan
from typing import Any, Final

from libra.config.resolve import Resolved
from libra.core import actions as act
from libra.core import events as ev
from libra.core.errors import PolicyError, UserError
from libra.core.ids import ReplicaStatus
from libra.core.invariants import InvariantViolation
from libra.core.step import Step
from libra.core.views import ClusterView
from libra.policies.base import Policy
from libra.policies.causal.history import CompletedTrajectory
from libra.policies.guard import ignored_by
from libra.record._summary.changes import predicted_loss
from libra.record.evidence import RunEvidence
from sim.model.clock import to_seconds
from sim.model.cluster import build_world
from sim.model.driver import SimDriver
from sim.runner.assembly import make_driver
from sim.runner.endings import FINISHED
from sim.runner.evaluation.steps import StepSimulator

_CHANGING: Final = (act.DrainReplica, act.StopReplica, act.StartReplica, act.SleepReplica, act.ResizeTrainer)
_ON_THEIR_WAY: Final = frozenset(
    {ReplicaStatus.STARTING, ReplicaStatus.DRAINING, ReplicaStatus.DRAINED, ReplicaStatus.STOPPING}
)
_NOTABLE_LOSS: Final = 0.01


@dataclass(slots=True)
class Change:
    """A change of plan, or a loan up to its return. Those with no settled train step between them count as one."""

    began_s: float
    is_loan: bool = False


class ChangeLog:
    """Follows a run, and notes when its planning policy begins a change."""

    def __init__(self) -> None:
        self.changes: list[Change] = []
        self.warnings: list[str] = []
        self._planner_name = ""
        self._view: ClusterView | None = None
        self._is_under_way = self._has_lent = False

    def begin(self, resolved: Resolved, driver: SimDriver) -> None:
        """Take the driver, before it runs."""
        self._planner_name = type(resolved.policies_of(driver.controller)["planning"]).__name__
        self._view = driver.view

    def on_step(self, step: Step) -> None:
        """Take in what the controller has just handled."""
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
        return not (self._has_lent or self._view.trainer.resizing or statuses & _ON_THEIR_WAY)


@dataclass(frozen=True, slots=True)
class Verdict:
    """What the twins show. entry: for the manifest. gain: the share of the time that was saved, or nan."""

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
    """Run a twin for each of the first changes. The last twin stands for all that remain.

    driver: that of the run, which has finished.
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
        rows.append({"began_s": change.began_s, **counts, "saved_s": _plain(times_s[i] - times_s[i + 1])})
    without_s, with_s = times_s[0], times_s[-1]
    warnings: list[str] = []
    if with_s > (1 + _NOTABLE_LOSS) * without_s:
        warnings.append(
            f"replanning and loans make this run {100 * (with_s / without_s - 1):.1f} % longer: "
            f"{with_s:,.0f} s, against {without_s:,.0f} s in a twin run without them"
        )
    return Verdict({"without_s": _plain(without_s), "changes": rows}, 1 - with_s / without_s, tuple(warnings))


def _plain(seconds: float) -> float | None:
    return seconds if seconds == seconds else None


def _twin_s(
    resolved: Resolved,
    silent_from_s: float,
    num_steps: int,
    evidence: Sequence[CompletedTrajectory],
    on_progress: Callable[[float], None] | None,
) -> float:
    """Return how long the twin takes, or nan if it does not get through as many steps."""
    chosen = resolved.policies["planning"]

    def silenced(*arguments: Any, **asked: Any) -> Policy:
        return _Silenced(chosen.entry.policy(*arguments, **asked), silent_from_s)

    planning = replace(chosen, entry=replace(chosen.entry, policy=silenced))
    twin = replace(resolved, policies={**resolved.policies, "planning": planning})
    world = build_world(resolved, evaluate=StepSimulator(resolved))
    learnt = RunEvidence(evidence, None, say=lambda note: None, sync_every=0)
    driver = make_driver(twin, world, lambda step: None, on_progress, learnt)
    try:
        reason = driver.run()
    except (PolicyError, InvariantViolation, UserError):
        # The run itself has finished, and must not fail for a course that it never took.
        return nan
    has_finished = reason.value in FINISHED and driver.view.trainer.version == num_steps
    return to_seconds(driver.clock.now) if has_finished else nan


class _Silenced:
    """A policy that is no longer asked from some time on."""

    def __init__(self, policy: Policy, silent_from_s: float) -> None:
        self._policy, self._silent_from_s = policy, silent_from_s
        self.wrapped_policy: object = getattr(policy, "wrapped_policy", policy)
        self.ignores = ignored_by(policy)

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterable[act.Action]:
        return () if now >= self._silent_from_s else self._policy.on_event(now, event, view)

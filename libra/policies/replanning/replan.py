"""The `replan` policy, which re-divides the GPUs between training and rollout during a run.

In this package, `length_history` forecasts trajectory lengths, and `step_times` calibrates the predicted times.
`corrections` weighs a plan's gain against its cost and finds changes to undo. `plan_change` applies plans, and
`lending` lends rollout replicas to the trainer.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from math import sqrt
from typing import Final, Literal

import numpy as np

from libra.core import events as ev
from libra.core.actions import Action, DeclinePlan, SolvePlan
from libra.core.errors import UserError
from libra.core.ids import ReplicaId, ReplicaStatus
from libra.core.views import ClusterView
from libra.cost.serving.step_time import ReplicaCost
from libra.cost.training.layout import TrainLayout
from libra.cost.transitions import TransitionCost
from libra.planner.config import PlannerConfig
from libra.planner.history import sizes_in
from libra.planner.placement import Placement, adopt
from libra.planner.problem import Plan, Problem
from libra.planner.transition import plan_transition
from libra.policies.colocation import Spreading
from libra.policies.replanning.corrections import Corrections, Offer, Payoff, stall_s
from libra.policies.replanning.lending import Borrower, Drains, Lending, drains
from libra.policies.replanning.length_history import History, LengthHistory
from libra.policies.replanning.plan_change import Measurements, PlanChange, all_serve
from libra.policies.replanning.step_times import RoutedShares

_MIN_GROUPS_FOR_DRIFT: Final = 16
"""The minimum number of groups in each of the two samples that are compared to detect length drift.

The mean of fewer groups is too noisy.
"""
_MAX_FAILED_STARTS: Final = 2
_CROWDED: Final = 1.5
_SMALL_BATCH: Final = 8
"""The number of trajectories that a replica decodes nearly as fast as a single one."""


class _Mean:
    """The running count, mean and sum of squared deviations of log lengths (Welford 1962)."""

    __slots__ = ("mean", "num", "squares")

    def __init__(self) -> None:
        self.num, self.mean, self.squares = 0, 0.0, 0.0

    def add(self, value: float) -> None:
        self.num += 1
        distance = value - self.mean
        self.mean += distance / self.num
        self.squares += distance * (value - self.mean)

    @property
    def variance_of_mean(self) -> float:
        """The squared standard error of the mean."""
        return self.squares / (self.num - 1) / self.num if self.num > 1 else 0.0


class Triggers:
    """Decides when to search for a new GPU plan, from the step count, length drift and load."""

    def __init__(self, config: PlannerConfig, max_concurrent_rollouts: int, batch_size: int) -> None:
        self._config = config
        self._max_concurrent_rollouts = max_concurrent_rollouts
        is_linear = config.length_trend == "linear"
        self.history = LengthHistory(config.max_history, config.plan_interval / 2, batch_size, is_linear)
        # Groups' log output lengths since the last search, and in the period before it.
        self._since, self._before = _Mean(), _Mean()
        self._looked_at = -1  # The train step of the last search.
        self._asked: set[str] = set()  # The triggers that have fired since the last interval.
        self._has_free_gpus = False  # Whether a replica was retired since the last search.
        self._discarded = 0
        self._batch_trajectories = 0
        self._step_s = self._train_s = self._last_s = 0.0

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Track trajectory lengths and step times. Call this on every event."""
        counted = self.history.on_event(event, view)
        if isinstance(event, ev.TrainStepFinished):
            self._train_s = event.finished_s - event.started_s
            self._step_s = event.finished_s - self._last_s
            self._last_s = event.finished_s
            self._batch_trajectories = event.num_trajectories
            for mean in counted:
                self._since.add(mean)

    def knows_enough(self, step: int, view: ClusterView) -> bool:
        """Return whether the warm-up steps are over and enough trajectories have finished to plan the GPU split."""
        config = self._config
        warm = step >= config.warmup_steps + view.first_version
        return warm and len(self.history) >= config.min_history_size

    def asks(self, step: int, view: ClusterView) -> str:
        """Return the reason to search for a new GPU split after this train step, or "" if there is none."""
        config = self._config
        if not self.knows_enough(step, view):
            return ""
        late = config.warmup_steps + view.first_version + config.plan_interval
        if self._looked_at < 0 and step < late and not self.history.is_settled:
            return ""  # A change is costly, and the long trajectories have not finished yet.
        if self._looked_at < 0 or step - self._looked_at >= config.plan_interval:
            self._asked.clear()
            return "interval"
        if not config.runtime_online_replanning:
            return ""
        if self._has_free_gpus:
            return "given up"
        if step - self._looked_at < config.runtime_replan_cooldown_steps:
            return ""
        reason = next((each for each in self._active_triggers(view) if each not in self._asked), "")
        if reason:
            self._asked.add(reason)
        return reason

    def _active_triggers(self, view: ClusterView) -> Iterator[str]:
        """Yield the name of each drift, imbalance or load trigger whose condition currently holds."""
        config = self._config
        if self._has_drifted():
            yield "drift"
        ratio = config.runtime_rollout_train_imbalance_threshold
        if self._step_s >= ratio * self._train_s > 0.0:
            yield "imbalance: rollout is slower"
        ready = sum(group.num_finished for group in view.complete_groups.values())
        if ready >= ratio * self._batch_trajectories > 0:
            yield "imbalance: training is slower"
        if view.num_groups_discarded - self._discarded >= config.runtime_rejected_rollout_delta_threshold:
            yield "rejected"
        if self.queue_pressure(view) >= config.runtime_queue_pressure_threshold:
            yield "queue"
        if self.active_pressure(view) >= config.runtime_active_rollout_pressure_threshold:
            yield "active"

    def queue_pressure(self, view: ClusterView) -> float:
        """Return the engines' queued requests as a fraction of their `max_num_seqs`, or 0 before any poll."""
        sampled = [r.sampled for r in view.replicas.values() if r.sampled is not None]
        places = sum(r.max_num_seqs for r in view.replicas.values() if r.sampled is not None)
        return sum(s.num_waiting for s in sampled) / places if places else 0.0

    def active_pressure(self, view: ClusterView) -> float:
        """Return the in-flight rollouts as a fraction of `max_concurrent_rollouts`."""
        return view.num_active / self._max_concurrent_rollouts

    def _has_drifted(self) -> bool:
        since, before = self._since, self._before
        if min(since.num, before.num) < _MIN_GROUPS_FOR_DRIFT:
            return False
        error = sqrt(since.variance_of_mean + before.variance_of_mean)
        return abs(since.mean - before.mean) > self._config.runtime_drift_threshold * error

    def take_history(self, step: int, view: ClusterView) -> History:
        """Return the trajectory sizes for a new plan search, and reset the conditions that trigger searches.

        From now on, length drift is measured against the groups that finished since the previous search.
        """
        self._looked_at = step
        self._has_free_gpus = False
        self._discarded = view.num_groups_discarded
        if self._since.num:
            self._before, self._since = self._since, _Mean()
        return self.history.expected(view)

    def gpus_came_free(self) -> None:
        """Record that a replica was permanently retired, so that its idle GPUs trigger a plan search."""
        self._has_free_gpus = True

    def changed(self) -> None:
        """Let every condition that triggers a plan search fire again, after a new GPU plan has taken effect."""
        self._asked.clear()


@dataclass(frozen=True, slots=True)
class ReplanConfig:
    """Settings of the `replan` policy, which come from the `global_resource_planner` section."""

    kind: Literal["replan"] = "replan"
    global_resource_planner: PlannerConfig = field(default_factory=PlannerConfig)
    training: bool = True
    total_steps: int = 100
    batch_size: int = 32
    max_concurrent_rollouts: int = 64


@dataclass(frozen=True, slots=True)
class _Cluster:
    """The cluster's shape, in the form that `libra.planner.placement` expects."""

    num_nodes: int
    gpus_per_node: int


def _rollout_tp(view: ClusterView) -> tuple[int, ...]:
    """Return the TP sizes of the replicas that should be running, largest first."""
    return tuple(sorted((r.tp for r in view.replicas.values() if r.wanted), reverse=True))


def _crowded(view: ClusterView) -> list[ReplicaId]:
    """Return the replicas that have far more trajectories per GPU than average after a change of GPU plan.

    A replica gets crowded if it serves while the others restart, because it stayed up or came up first.
    """
    ready = view.replicas_in(ReplicaStatus.READY)
    per_gpu = sum(each.num_resident for each in ready) / max(1, sum(each.tp for each in ready))
    return [
        each.replica_id
        for each in ready
        if each.num_resident > max(_SMALL_BATCH, _CROWDED * per_gpu * each.tp)
    ]


class Replan:
    """Periodically searches for a better GPU split and applies it if the gain outweighs the cost.

    After a train step, the first matching trigger starts a search, which runs while routing continues:

    - interval: `plan_interval` steps have passed since the last search.
    - `given up`: a replica failed permanently and its GPUs are idle.
    - drift: the groups' mean log length moved by more than `runtime_drift_threshold` standard errors.
    - imbalance: rollout or training takes `runtime_rollout_train_imbalance_threshold` times as long as the
      other.
    - rejected: too many groups were dropped.
    - queue: too many turns are queued in engines.
    - active: too many rollouts are in flight.

    All but the first two wait for `runtime_replan_cooldown_steps`, and fire at most once until the next
    interval or plan change. No search starts during a plan change, a replica restart, or another search whose
    plan may be applied.

    A plan is applied if it saves at least `min_gain_ratio` of the step time and

        (gain per step - error of the prediction) * steps until the next change  >  cost of the change

    If the step time model's error decides this, the solver first simulates the plan and the current one. The
    run continues meanwhile, and keeps its plan if that simulation fails or ends too late.

    If the current split has lasted n steps, the new one is assumed to last n too, but at least
    `plan_interval` and at most to the end of the run. A gain of `plain_gain_ratio` or more is assumed to last
    until drifting lengths could undo it.

    The cost covers the whole stall and the recomputed contexts, and as much again for switching back. A job with
    Libra's own trainer uses its measured reconfiguration times. By default, predicted step times are calibrated
    against measured ones, and a change that makes steps clearly slower is undone. A trainer layout that failed to
    start twice is not tried again.

    Between changes, rollout replicas may be lent to the trainer. A new plan must beat the step time with
    those replicas lent, but the change is planned as if they were back in rollout.
    """

    ignores: frozenset[type] = frozenset({ev.TrajectoryArrived})

    def __init__(
        self,
        config: ReplanConfig,
        rng: np.random.Generator,
        *,
        costs: Mapping[int, ReplicaCost],
        transitions: TransitionCost,
        train_layout: TrainLayout,
        problem: Problem,
    ) -> None:
        self._config = config
        self._planner = config.global_resource_planner
        self._costs = costs
        self._transitions = transitions
        self._layout = train_layout
        self._triggers = Triggers(self._planner, config.max_concurrent_rollouts, config.batch_size)
        self._borrower = Borrower(self._planner, problem, transitions, config.total_steps)
        self._measured = Measurements(transitions) if train_layout.implementation == "libra" else None
        self._corrections = Corrections(self._planner, problem, train_layout)
        history = self._triggers.history
        self._payoff = Payoff(
            self._planner, config.total_steps, history, self._corrections, self._check_request
        )
        self._searching = False
        self._chance_gain = 0.0  # The gain that sampling noise could explain, as of the last search.
        self._routed = RoutedShares()
        self._spreading = Spreading("the new replicas serve")
        self._changes: PlanChange | None = None  # Created at the first train step with all replicas up.

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterable[Action]:
        """Start a plan search or adjust replica loans after a train step, and apply plans that pay off."""
        if isinstance(event, ev.TurnFailed):
            return self._spreading.after_turn(event.trajectory_id, view)
        self._routed.on_event(event)
        if isinstance(event, ev.TurnFinished | ev.TrajectoryFinished):
            self._triggers.history.time_reward(now, event)
        if isinstance(event, ev.TurnFinished):
            return ()
        self._triggers.on_event(event, view)
        self._corrections.on_event(event, view)
        changes = self._changes
        if changes is None:
            if not (isinstance(event, ev.TrainStepFinished) and view.free_gpus and all_serve(view)):
                return ()
            lending = Lending(self._placement(view), self._planner)
            changes = self._changes = PlanChange(lending, self._triggers.changed)
        closed, measured = view.closed, self._measured
        if closed is not None:
            self._searching &= type(closed) is not SolvePlan
            if measured is not None:
                measured.on_event(now, event, view, in_transition=changes.is_under_way)
                self._transitions, self._borrower.transitions = measured.of_plans, measured.of_loans
        if changes.is_under_way or changes.lending.pool.loans:
            actions = self._advance(now, event, view, changes)
        else:
            actions = self._handle_outside_transition(now, event, view, changes)
        return measured.timed(now, actions) if actions and measured is not None else actions

    def _advance(
        self, now: float, event: ev.Event, view: ClusterView, changes: PlanChange
    ) -> Iterator[Action]:
        yield from changes.lending.on_event(now, event, view)
        if changes.is_under_way:
            yield from changes.on_event(now, event, view)
            if self._planner.spread_after_change and not changes.is_under_way and (crowded := _crowded(view)):
                yield from self._spreading.from_replicas(crowded, view)
        else:
            yield from self._handle_outside_transition(now, event, view, changes)

    def _handle_outside_transition(
        self, now: float, event: ev.Event, view: ClusterView, changes: PlanChange
    ) -> Iterable[Action]:
        """Handle an event while no plan change is running: search for a plan, apply one or lend replicas.

        None of these happens while a replica is down, until it has restarted or been retired.
        """
        if isinstance(event, ev.TrainStepFinished | ev.PlanReady) and changes.lending.let_go(view):
            self._triggers.gpus_came_free()
        match event:
            case ev.TrainStepFinished(version=step) if changes.lending.is_at_rest and all_serve(view):
                if step >= self._config.total_steps:
                    return ()
                return self._search(step, view) or self._lend(now, step, view, changes.lending)
            case ev.TrainerResized() if changes.lending.is_at_rest and self._borrower.counts_down(view):
                # Loans join just after a step ends, so they were still joining when that step was handled.
                return self._lend(now, view.trainer.version, view, changes.lending) if all_serve(view) else ()
            case ev.PlanReady() if all_serve(view):
                return self._on_plan(now, event, view, changes)
            case ev.PlanReady():
                return (DeclinePlan("a replica is down"),)
            case _:
                return ()

    # Plan search

    def _search(self, step: int, view: ClusterView) -> tuple[Action, ...]:
        """Request a plan search if one is due and no other is pending.

        If plans are applied, searches must not overlap: the second would compare against a plan that the
        first replaces.
        """
        if self._searching:
            return ()
        asked = self._plan_request(step, view)
        if asked is None:
            return ()
        self._searching = self._planner.runtime_dynamic_reconfiguration_enabled
        with suppress(UserError):  # The search gets the same invalid lengths and reports them.
            sizes = sizes_in(self._with_measurements(asked))
            self._corrections.corrected(sizes)
            self._chance_gain = self._corrections.chance_gain(sizes)
        return (self._with_measurements(asked),)

    def _with_measurements(self, asked: SolvePlan) -> SolvePlan:
        corrections, history = self._corrections, self._triggers.history
        known = corrections.known
        if known.slots is not None:
            start_share, reward_share = history.wait_shares
            asked = replace(asked, start_share=start_share, reward_share=reward_share)
        scales = {name: getattr(known, name) for name in ("train_scale", "rollout_scale", "broadcast_scale")}
        return replace(
            asked, **scales, kept_share=corrections.kept_share, trained_ratio=history.trained_ratio
        )

    def _check_request(self, view: ClusterView, ahead_steps: float) -> SolvePlan:
        history = self._triggers.history.expected(view, ahead_steps)
        assert isinstance(view.closed, SolvePlan)
        reason = f"{view.closed.reason}, simulated"
        return self._with_measurements(SolvePlan(*history, view.trainer.layout, _rollout_tp(view), reason))

    def _plan_request(self, step: int, view: ClusterView) -> SolvePlan | None:
        """Return a plan search request if one is due, but never in the run's last steps, which are atypical."""
        reason = self._triggers.asks(step, view) if self._planner.enabled else ""
        if not reason or self._borrower.last_batches(view):
            return None
        history = self._triggers.take_history(step, view)
        asked = SolvePlan(*history, view.trainer.layout, _rollout_tp(view), reason)
        earlier = None
        if self._changes is not None and not self._planner.force_runtime_reconfigure:
            with suppress(UserError):  # The search gets the same invalid lengths and reports them.
                plan = self._changes.lending.pool.placement.plan
                sizes = sizes_in(asked).with_trained_ratio(self._triggers.history.trained_ratio)
                earlier = self._corrections.faster_earlier_plan(plan, sizes)
        if earlier is None:
            return asked
        wanted = {"wanted_train_gpus": earlier.train_gpus, "wanted_rollout_tp": earlier.rollout_tp}
        return replace(asked, reason="undo: an earlier plan's steps were faster", **wanted)

    def _lend(self, now: float, step: int, view: ClusterView, lending: Lending) -> Iterable[Action]:
        """Lend rollout replicas to the trainer, or recall them, if that is predicted to pay off."""
        triggers = self._triggers
        if not self._planner.elastic_hybrid_planning_enabled or not triggers.knows_enough(step, view):
            return ()
        pressure = max(triggers.queue_pressure(view), triggers.active_pressure(view))
        try:
            sizes, settled = triggers.history.sizes(view), triggers.history.is_settled
            self._borrower.problem = self._corrections.corrected(sizes)
            signal, live = self._borrower.signal(step, lending.pool, sizes, pressure, view, settled=settled)
        except UserError:  # The lengths are invalid, or a replica has no cost model.
            return ()
        return lending.follow(now, signal, live, self._drains(view), view)

    def _on_plan(
        self, now: float, event: ev.PlanReady, view: ClusterView, changes: PlanChange
    ) -> Iterable[Action]:
        """Apply a newly found GPU plan if its gain outweighs the cost of switching, or decline it with a reason.

        A plan is also declined if the settings forbid it or it has failed before.
        """
        planner, before = self._planner, changes.lending.pool.placement
        plan = Plan(self._layout.with_numbers(event.train_layout), event.rollout_tp)
        self._borrower.planned_train_gpus = plan.train_gpus
        if plan == before.plan:
            return ()
        if setting := planner.forbidden_by(before.plan, plan):
            return (DeclinePlan(f"{setting} rules it out"),)
        if plan.train != before.layout and changes.failed_starts[event.train_layout] >= _MAX_FAILED_STARTS:
            return (DeclinePlan(f"the trainer failed {_MAX_FAILED_STARTS} times to start as {plan.train}"),)
        refusals = [why for tp, why in changes.refused_replicas.items() if tp in plan.rollout_tp]
        if refusals and planner.undo_losing_changes:
            return (DeclinePlan(f"one of its replicas was refused before: {refusals[0]}"),)
        leaving = self._drains(view)
        turns_s = {replica_id: waits.turns_s for replica_id, waits in leaving.items()}
        try:
            transition = plan_transition(before, plan, self._transitions, planner.transition(), turns_s)
        except UserError as error:  # The plan does not fit the current placement or the transition strategy.
            return (DeclinePlan(str(error)),)
        if transition.touched and not planner.runtime_manage_rollout_processes:
            return (DeclinePlan("runtime_manage_rollout_processes rules it out"),)
        trials = self._corrections.trials
        if trials.has_lost(plan) and trials.measured_gain(before.plan, plan) is None:
            return (DeclinePlan("it was slower when it ran (measured), and too little has changed since"),)
        if not planner.force_runtime_reconfigure:
            running = Plan(self._layout.with_numbers(view.trainer.layout), _rollout_tp(view))
            gain_s = event.current_step_s - event.step_s
            offer = Offer(event, plan, running, gain_s, stall_s(transition, leaving), changes.applied_at)
            if objection := self._objection(offer, before.plan, view):
                self._searching = any(isinstance(each, SolvePlan) for each in objection)
                return objection
        return changes.begin(now, transition, leaving, view)

    def _objection(self, offer: Offer, before: Plan, view: ClusterView) -> tuple[Action, ...]:
        """Return the actions that decline a proposed GPU plan that may not pay off, or () if it should be applied."""
        planner, payoff, step_s = self._planner, self._payoff, offer.event.current_step_s
        measured_gain = self._corrections.trials.measured_gain(before, offer.plan)
        if measured_gain is not None:
            return payoff.objection_if_measured(replace(offer, gain_s=measured_gain * step_s), view)
        is_check = isinstance(view.closed, SolvePlan) and bool(view.closed.checked_layout)
        is_simulated = is_check or bool(offer.event.modelled_layout)
        # With one TP size, the router can no longer favour a size.
        if not is_simulated and len(set(offer.plan.rollout_tp)) == 1:
            with suppress(UserError):
                problem, sizes = self._corrections.known, self._triggers.history.sizes(view)
                slowdown = self._routed.slowdown(problem, before, sizes, view)
                offer = replace(offer, gain_s=offer.gain_s + (slowdown - 1) * step_s)
        # The best of several simulated plans partly wins by luck.
        luck = planner.evaluate_min_gain_ratio if offer.event.modelled_layout else 0.0
        least_s = max(planner.min_gain_ratio, luck, self._chance_gain) * step_s
        if offer.gain_s < least_s:
            source = "simulated" if is_simulated else "predicted"
            why = f"it gains {offer.gain_s:.1f} s a step ({source}), and the least gain is {least_s:.1f} s"
            return (DeclinePlan(why),)
        if is_simulated:
            return payoff.objection_if_simulated(offer, view, is_check=is_check)
        try:
            return payoff.objection_if_modelled(offer, view)
        except UserError as error:  # The lengths are invalid, or a replica has no cost model.
            return (DeclinePlan(str(error)),)

    def _drains(self, view: ClusterView) -> Drains:
        turn_tokens = self._triggers.history.mean_turn_tokens
        return drains(view, self._costs, turn_tokens, self._planner.runtime_drain_timeout_s)

    def _placement(self, view: ClusterView) -> Placement:
        cluster = _Cluster(len(view.free_gpus), view.gpus_per_node)
        replicas = [(r.replica_id, r.tp, r.node_id) for r in view.replicas.values() if r.wanted]
        placed = adopt(self._layout.with_numbers(view.trainer.layout), cluster, replicas)
        return replace(placed, next_replica_id=ReplicaId(max(view.replicas) + 1))  # Ids are never reused.

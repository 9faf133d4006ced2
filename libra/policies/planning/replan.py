"""`replan`: decides when to search for a better GPU split and whether to apply it.

After a train step, the first of these triggers that holds starts a search, which runs while routing continues:

- interval: `plan_interval` steps have passed since the last search.
- given up: a replica was retired and its GPUs are idle.
- drift: the mean log length of groups moved by more than `runtime_drift_threshold` standard errors.
- imbalance: rollout or training takes `runtime_rollout_train_imbalance_threshold` times as long as the other.
- rejected, queue, active: too many groups were dropped, turns wait in engines, or rollouts are in flight.

All but the first two wait for `runtime_replan_cooldown_steps` and fire once until the next interval or change. A plan
is applied (`plan_change`) if it gains `min_gain_ratio` and

    (step time now - step time then) * steps until the next change  >  cost of the change

A split that lasted n steps is expected to last n more, at least `plan_interval` and at most to the end of the run.
A gain of `plain_gain_ratio` is too large to be noise, so it counts until the lengths' trend could undo it.
The cost covers the transition and the recomputed contexts. A real job prices the transition by the times that it has
measured (`measured`), and every run corrects the predicted steps likewise (`_corrections`). A change whose measured
steps are clearly slower than those before it is undone (`_trials`). No search starts during a change, a replica's
restart, or a search whose plan may be applied. A layout under which the trainer failed to start twice is not tried
again.

Between changes replicas may be lent to the trainer (`borrowing`, `lending`). A plan is compared with the current
split including loans, and its transition starts from the split without them.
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
from libra.planner.history import TrajectorySizes
from libra.planner.placement import Placement, adopt
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.transition import Transition, plan_transition
from libra.policies.colocation import Spreading
from libra.policies.planning._corrections import Corrections
from libra.policies.planning._routed_shares import RoutedShares
from libra.policies.planning.borrowing import Borrower
from libra.policies.planning.lending import Drains, Lending, drains
from libra.policies.planning.length_history import History, LengthHistory
from libra.policies.planning.measured import Measurements
from libra.policies.planning.plan_change import PlanChange, all_serve

_LEAST_FOR_DRIFT: Final = 16
"""Groups since the last look, below which a mean of them says nothing."""
_MAX_FAILED_STARTS: Final = 2
_CROWDED: Final = 1.5
_FEW: Final = 8
"""So many trajectories decode nearly as fast as one."""
_MOSTLY_KNOWN: Final = 0.75
_OTHER_LENGTHS: Final = 1.5
"""Factor by which lengths must change before a plainly better plan may stop being so."""


class _Mean:
    """Of logarithms: number, mean and sum of squared distances (Welford 1962)."""

    __slots__ = ("mean", "num", "squares")

    def __init__(self) -> None:
        self.num, self.mean, self.squares = 0, 0.0, 0.0

    def add(self, value: float) -> None:
        """Take in one more."""
        self.num += 1
        distance = value - self.mean
        self.mean += distance / self.num
        self.squares += distance * (value - self.mean)

    @property
    def variance_of_mean(self) -> float:
        """Squared standard error."""
        return self.squares / (self.num - 1) / self.num if self.num > 1 else 0.0


class Triggers:
    """Decides when a new search is due."""

    def __init__(self, config: PlannerConfig, max_concurrent_rollouts: int, batch_size: int) -> None:
        self._config = config
        self._max_concurrent_rollouts = max_concurrent_rollouts
        is_linear = config.length_trend == "linear"
        self.history = LengthHistory(
            config.max_history,
            config.plan_interval / 2,
            batch_size,
            is_linear,
            keeps_groups=config.counts_all_work,
        )
        # Log outputs of groups since the last look, and those that it had.
        self._since, self._before = _Mean(), _Mean()
        self._looked_at = -1  # train step
        self._asked: set[str] = set()  # since the last interval
        self._has_free_gpus = False  # since the last look
        self._discarded = 0
        self._batch_trajectories = 0
        self._step_s = self._train_s = self._last_s = 0.0

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Follow lengths and step times; to be called with every event."""
        counted = self.history.on_event(event, view)
        if isinstance(event, ev.TrainStepFinished):
            self._train_s = event.finished_s - event.started_s
            self._step_s = event.finished_s - self._last_s
            self._last_s = event.finished_s
            self._batch_trajectories = event.num_trajectories
            for mean in counted:
                self._since.add(mean)

    def knows_enough(self, step: int, view: ClusterView) -> bool:
        """Whether the warm-up is over, and enough trajectories are known."""
        config = self._config
        warm = step >= config.warmup_steps + view.first_version
        return warm and len(self.history) >= config.min_history_size

    def asks(self, step: int, view: ClusterView) -> str:
        """Why there should be a look after this train step; empty for no reason."""
        config = self._config
        if not self.knows_enough(step, view):
            return ""
        late = config.warmup_steps + view.first_version + config.plan_interval
        if self._looked_at < 0 and step < late and not self.history.is_settled:
            return ""  # a change costs, and the long ones are still to come
        if self._looked_at < 0 or step - self._looked_at >= config.plan_interval:
            self._asked.clear()
            return "interval"
        if not config.runtime_online_replanning:
            return ""
        if self._has_free_gpus:
            return "given up"
        if step - self._looked_at < config.runtime_replan_cooldown_steps:
            return ""
        reason = next((each for each in self._pressing(view) if each not in self._asked), "")
        if reason:
            self._asked.add(reason)
        return reason

    def _pressing(self, view: ClusterView) -> Iterator[str]:
        """All that asks now."""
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
        """Turns that wait in the engines, as a share of their places; 0 where nobody has polled them."""
        sampled = [r.sampled for r in view.replicas.values() if r.sampled is not None]
        places = sum(r.max_num_seqs for r in view.replicas.values() if r.sampled is not None)
        return sum(s.num_waiting for s in sampled) / places if places else 0.0

    def active_pressure(self, view: ClusterView) -> float:
        """Rollouts that are under way, as a share of those allowed."""
        return view.num_active / self._max_concurrent_rollouts

    def _has_drifted(self) -> bool:
        since, before = self._since, self._before
        if min(since.num, before.num) < _LEAST_FOR_DRIFT:
            return False
        error = sqrt(since.variance_of_mean + before.variance_of_mean)
        return abs(since.mean - before.mean) > self._config.runtime_drift_threshold * error

    def take_history(self, step: int, view: ClusterView) -> History:
        """What the look is given. From now on drift is measured against what has finished since the last one."""
        self._looked_at = step
        self._has_free_gpus = False
        self._discarded = view.num_groups_discarded
        if self._since.num:
            self._before, self._since = self._since, _Mean()
        return self.history.expected(view)

    def gpus_came_free(self) -> None:
        """A replica was given up for good."""
        self._has_free_gpus = True

    def changed(self) -> None:
        """Another plan is in force: whatever asked before may ask again."""
        self._asked.clear()


@dataclass(frozen=True, slots=True)
class ReplanConfig:
    """The `replan` policy takes its settings from `global_resource_planner`."""

    kind: Literal["replan"] = "replan"
    global_resource_planner: PlannerConfig = field(default_factory=PlannerConfig)
    training: bool = True
    total_steps: int = 100
    batch_size: int = 32
    max_concurrent_rollouts: int = 64


@dataclass(frozen=True, slots=True)
class _Cluster:
    """As `libra.planner.placement` wants it."""

    num_nodes: int
    gpus_per_node: int


def _sizes_in(asked: SolvePlan) -> TrajectorySizes:
    """Return the lengths that a search is given. Raises UserError."""
    tokens = asked.recent_prompt_tokens, asked.recent_context_tokens, asked.recent_output_tokens
    columns = (*tokens, asked.recent_num_turns, asked.recent_waits_s)
    return TrajectorySizes(*(np.array(column) for column in columns)).with_shares(
        asked.start_share, asked.reward_share
    )


def _crowded(view: ClusterView) -> list[ReplicaId]:
    """Return the replicas that took the others' work, because they stayed up or came up first."""
    ready = view.replicas_in(ReplicaStatus.READY)
    per_gpu = sum(each.num_resident for each in ready) / max(1, sum(each.tp for each in ready))
    return [each.replica_id for each in ready if each.num_resident > max(_FEW, _CROWDED * per_gpu * each.tp)]


class Replan:
    """See the module."""

    ignores: frozenset[type] = frozenset({ev.TurnFinished, ev.TrajectoryArrived})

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
        if self._planner.counts_all_work:
            self.ignores = self.ignores - {ev.TurnFinished}
        self._costs = costs
        self._transitions = transitions
        self._layout = train_layout
        self._triggers = Triggers(self._planner, config.max_concurrent_rollouts, config.batch_size)
        self._borrower = Borrower(self._planner, problem, transitions, config.total_steps)
        self._measured = Measurements(transitions) if train_layout.implementation == "libra" else None
        self._corrections = Corrections(self._planner, problem, train_layout)
        self._searching = False
        self._chance_gain = 0.0  # of the last search
        self._routed = RoutedShares()
        self._spreading = Spreading("the new replicas serve")
        self._changes: PlanChange | None = None  # from the first train step with all replicas up

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterable[Action]:
        """Look for a better plan after a train step, or for replicas to lend; apply a plan that is found."""
        if isinstance(event, ev.TurnFailed):
            return self._spreading.after_turn(event.trajectory_id, view)
        if self._planner.counts_all_work:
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
            actions = self._go_on(now, event, view, changes)
        else:
            actions = self._answer(now, event, view, changes)
        return measured.timed(now, actions) if actions and measured is not None else actions

    def _go_on(self, now: float, event: ev.Event, view: ClusterView, changes: PlanChange) -> Iterator[Action]:
        yield from changes.lending.on_event(now, event, view)
        if changes.is_under_way:
            yield from changes.on_event(now, event, view)
            if self._planner.spread_after_change and not changes.is_under_way and (crowded := _crowded(view)):
                yield from self._spreading.from_replicas(crowded, view)
        else:
            yield from self._answer(now, event, view, changes)

    def _answer(
        self, now: float, event: ev.Event, view: ClusterView, changes: PlanChange
    ) -> Iterable[Action]:
        """While nothing changes. A replica that is down comes back first, or is given up and leaves the plan."""
        if isinstance(event, ev.TrainStepFinished | ev.PlanReady) and changes.lending.let_go(view):
            self._triggers.gpus_came_free()
        match event:
            case ev.TrainStepFinished(version=step) if changes.lending.is_at_rest and all_serve(view):
                if step >= self._config.total_steps:
                    return ()
                return self._search(step, view) or self._lend(now, step, view, changes.lending)
            case ev.TrainerResized() if changes.lending.is_at_rest and self._borrower.counts_down(view):
                # Loans join just after a step has ended, so that step's end found them on their way.
                return self._lend(now, view.trainer.version, view, changes.lending) if all_serve(view) else ()
            case ev.PlanReady() if all_serve(view):
                return self._on_plan(now, event, view, changes)
            case ev.PlanReady():
                return (DeclinePlan("a replica is down"),)
            case _:
                return ()

    # Looking

    def _search(self, step: int, view: ClusterView) -> tuple[Action, ...]:
        """One at a time where plans are applied: a second would compare with a plan that the first replaces."""
        if self._searching:
            return ()
        asked = tuple(map(self._with_scales, self._look(step, view)))
        self._searching = bool(asked) and self._planner.runtime_dynamic_reconfiguration_enabled
        return asked

    def _with_scales(self, asked: Action) -> Action:
        if not isinstance(asked, SolvePlan):
            return asked
        corrections = self._corrections
        if corrections.known.slots is not None:
            start_share, reward_share = self._triggers.history.wait_shares
            asked = replace(asked, start_share=start_share, reward_share=reward_share)
        with suppress(UserError):  # the search meets the same lengths, and reports them
            sizes = _sizes_in(asked)
            corrections.corrected(sizes)
            self._chance_gain = corrections.chance_gain(sizes)
        scales = {
            "train_scale": corrections.known.train_scale,
            "rollout_scale": corrections.known.rollout_scale,
        }
        return replace(asked, **scales, kept_share=corrections.kept_share)

    def _look(self, step: int, view: ClusterView) -> tuple[Action, ...]:
        """Search for a better plan, if something asks for it. Not in the last steps, which are no steady state."""
        reason = self._triggers.asks(step, view) if self._planner.enabled else ""
        if not reason or self._borrower.last_batches(view):
            return ()
        history = self._triggers.take_history(step, view)
        tp_list = sorted((r.tp for r in view.replicas.values() if r.wanted), reverse=True)
        asked = SolvePlan(*history, view.trainer.layout, tuple(tp_list), reason)
        earlier = None
        if self._changes is not None and not self._planner.force_runtime_reconfigure:
            with suppress(UserError):  # the search meets the same lengths, and reports them
                plan = self._changes.lending.pool.placement.plan
                earlier = self._corrections.faster_earlier_plan(plan, _sizes_in(asked))
        if earlier is None:
            return (asked,)
        wanted = {"wanted_train_gpus": earlier.train_gpus, "wanted_rollout_tp": earlier.rollout_tp}
        return (replace(asked, reason="undo: an earlier plan's steps were faster", **wanted),)

    def _lend(self, now: float, step: int, view: ClusterView, lending: Lending) -> Iterable[Action]:
        """Lend replicas to the trainer, or call them back, if that pays."""
        triggers = self._triggers
        if not self._planner.elastic_hybrid_planning_enabled or not triggers.knows_enough(step, view):
            return ()
        pressure = max(triggers.queue_pressure(view), triggers.active_pressure(view))
        try:
            sizes, settled = triggers.history.sizes(view), triggers.history.is_settled
            self._borrower.problem = self._corrections.corrected(sizes)
            signal, live = self._borrower.signal(step, lending.pool, sizes, pressure, view, settled=settled)
        except UserError:  # lengths that no trajectory has, or a replica without a price
            return ()
        return lending.follow(now, signal, live, self._drains(view), view)

    def _on_plan(
        self, now: float, event: ev.PlanReady, view: ClusterView, changes: PlanChange
    ) -> Iterable[Action]:
        """Apply it, if it is another one and worth it; else say why not."""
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
        gain_s = event.current_step_s - event.step_s
        if len(set(plan.rollout_tp)) == 1:  # On equal replicas, the router can no longer favour a size.
            with suppress(UserError):
                problem, sizes = self._corrections.known, self._triggers.history.sizes(view)
                slowdown = self._routed.slowdown(problem, before.plan, sizes, view)
                gain_s += (slowdown - 1) * event.current_step_s
        forced, trials = planner.force_runtime_reconfigure, self._corrections.trials
        measured_gain = trials.measured_gain(before.plan, plan)
        if measured_gain is not None:
            gain_s = measured_gain * event.current_step_s
        elif trials.has_lost(plan):
            return (DeclinePlan("it was slower when it ran (measured), and too little has changed since"),)
        noise = planner.evaluate_min_gain_ratio if event.modelled_layout else 0.0  # of simulated steps
        if measured_gain is None:
            noise = max(noise, self._chance_gain)
        least_s = max(planner.min_gain_ratio, noise) * event.current_step_s
        if not forced and gain_s < least_s:
            why = f"it gains {gain_s:.1f} s a step (predicted), and the least gain is {least_s:.1f} s"
            return (DeclinePlan(why),)
        leaving = self._drains(view)
        turns_s = {replica_id: waits.turns_s for replica_id, waits in leaving.items()}
        try:
            transition = plan_transition(before, plan, self._transitions, planner.transition(), turns_s)
        except UserError as error:  # no room for it as the replicas lie, or as the strategy wants it
            return (DeclinePlan(str(error)),)
        if transition.touched and not planner.runtime_manage_rollout_processes:
            return (DeclinePlan("runtime_manage_rollout_processes rules it out"),)
        # A measured gain is no noise, whatever its size.
        plainness = gain_s / event.current_step_s if measured_gain is None else 1.0
        steps = self._steps_to_gain(view, changes.applied_at, plainness)
        cost_s = self._cost_s(transition, leaving)
        if not forced and gain_s * steps <= cost_s:
            why = f"it gains {gain_s * steps:.1f} s in {steps} steps, and costs {cost_s:.1f} s (predicted)"
            return (DeclinePlan(why),)
        return changes.begin(now, transition, leaving, view)

    def _drains(self, view: ClusterView) -> Drains:
        turn_tokens = self._triggers.history.mean_turn_tokens
        return drains(view, self._costs, turn_tokens, self._planner.runtime_drain_timeout_s)

    def _steps_to_gain(self, view: ClusterView, changed_at: int, gain_ratio: float) -> int:
        lasts: float = max(self._planner.plan_interval, view.trainer.version - changed_at)
        plain = self._planner.plain_gain_ratio
        if plain is not None and gain_ratio >= plain and self._knows_most_lengths(view):
            lasts = max(lasts, self._triggers.history.steps_to_change_by(_OTHER_LENGTHS))
        return int(min(lasts, self._config.total_steps - view.trainer.version))

    def _knows_most_lengths(self, view: ClusterView) -> bool:
        """Whether most of the batches that began together have finished. Before that, only short ones are known.

        The trainer then waits for the stragglers, so this is also when a restart costs least.
        """
        num_trained = view.trainer.version - view.first_version
        is_settled = self._triggers.history.is_settled
        return is_settled or num_trained >= _MOSTLY_KNOWN * self._borrower.problem.cycle.num_steps

    def _cost_s(self, change: Transition, leaving: Drains) -> float:
        if self._planner.reconfiguration_cost_s is not None:
            return self._planner.reconfiguration_cost_s
        prefill_gpu_s = sum(
            waits.prefill_gpu_s for replica, waits in leaving.items() if replica in change.touched
        )
        return (change.lost_gpu_s + prefill_gpu_s) / change.before.num_gpus

    def _placement(self, view: ClusterView) -> Placement:
        cluster = _Cluster(len(view.free_gpus), view.gpus_per_node)
        replicas = [(r.replica_id, r.tp, r.node_id) for r in view.replicas.values() if r.wanted]
        placed = adopt(self._layout.with_numbers(view.trainer.layout), cluster, replicas)
        return replace(placed, next_replica_id=ReplicaId(max(view.replicas) + 1))  # ids are not used twice

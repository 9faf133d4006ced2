"""`replan`: when the split of the GPUs is looked at again, and when a better one is applied.

After a train step something may ask for a new look (`libra.policies.replan_triggers`). The search is an action, so
nothing waits for it. Its plan is applied where it makes steps shorter by `min_gain_ratio`, and gains more until the
next change than it costs:

    (step time now - step time then) * steps until the next change  >  what the change costs

What has lasted n steps is expected to last n more, at least `plan_interval`, and at most to the end of the run. The
cost is what the transition's own steps are expected to lose, and the contexts of replicas that leave, which others
have to compute again; spread over all GPUs.

`libra.policies.plan_change` applies it; meanwhile no other plan is looked for, nor while a replica is down that shall
come back. One that was given up leaves the plan, and its GPUs are there for the next.

In between replicas are lent to the trainer (`elastic_hybrid_planning_enabled`): `libra.policies.borrowing` says how
many, `libra.policies.lending` does it. A plan is compared with what runs, loans included, and leads from what runs
without them to another split.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal

import numpy as np

from libra.core import events as ev
from libra.core.actions import Action, DeclinePlan, SolvePlan
from libra.core.ids import ReplicaId
from libra.core.views import ClusterView
from libra.cost.rollout import ReplicaCost
from libra.cost.train_layout import TrainLayout
from libra.cost.transitions import TransitionCost
from libra.errors import UserError
from libra.planner.config import PlannerConfig
from libra.planner.packing import adopt
from libra.planner.placement import Placement
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.transition import Transition, plan_transition
from libra.policies.borrowing import Borrower
from libra.policies.draining import Drains, drains
from libra.policies.lending import Lending
from libra.policies.plan_change import PlanChange, all_serve
from libra.policies.replan_triggers import Triggers


@dataclass(frozen=True, slots=True)
class ReplanConfig:
    """Config of `replan`: what `global_resource_planner` says, and what the run is."""

    kind: Literal["replan"] = "replan"
    global_resource_planner: PlannerConfig = field(default_factory=PlannerConfig)
    training: bool = True
    total_steps: int = 100
    batch_size: int = 32
    max_concurrent_rollouts: int = 64


@dataclass(frozen=True, slots=True)
class _Cluster:
    """As `libra.planner.packing` wants it."""

    num_nodes: int
    gpus_per_node: int


class Replan:
    """See the module."""

    ignores = frozenset({ev.TurnFinished, ev.TrajectoryArrived, ev.TurnFailed})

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
        self._changes: PlanChange | None = None  # from the first train step with all replicas up

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterable[Action]:
        """Look for a better plan after a train step, or for replicas to lend; apply a plan that is found."""
        self._triggers.on_event(event, view)
        changes = self._changes
        if changes is None:
            if not (isinstance(event, ev.TrainStepFinished) and view.free_gpus and all_serve(view)):
                return ()
            lending = Lending(self._placement(view), self._planner)
            changes = self._changes = PlanChange(lending, self._triggers.changed)
        if changes.is_under_way or changes.lending.pool.loans:
            return self._go_on(now, event, view, changes)
        return self._answer(now, event, view, changes)

    def _go_on(self, now: float, event: ev.Event, view: ClusterView, changes: PlanChange) -> Iterator[Action]:
        yield from changes.lending.on_event(now, event, view)
        if changes.is_under_way:
            yield from changes.on_event(now, event, view)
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
                return self._look(step, view) or self._lend(now, step, view, changes.lending)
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

    def _look(self, step: int, view: ClusterView) -> tuple[Action, ...]:
        """Search for a better plan, if something asks for it. Not in the last steps, which are no steady state."""
        reason = self._triggers.asks(step, view) if self._planner.enabled else ""
        if not reason or self._borrower.last_batches(view):
            return ()
        history = self._triggers.take_history(step, view)
        tp_list = sorted((r.tp for r in view.replicas.values() if r.wanted), reverse=True)
        return (SolvePlan(*history, view.trainer.layout, tuple(tp_list), reason),)

    def _lend(self, now: float, step: int, view: ClusterView, lending: Lending) -> Iterable[Action]:
        """Lend replicas to the trainer, or call them back, if that pays."""
        triggers = self._triggers
        if not self._planner.elastic_hybrid_planning_enabled or not triggers.knows_enough(step, view):
            return ()
        pressure = max(triggers.queue_pressure(view), triggers.active_pressure(view))
        try:
            signal, live = self._borrower.signal(
                step,
                lending.pool,
                triggers.history.sizes(view),
                pressure,
                view,
                settled=triggers.history.is_settled,
            )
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
        gain_s = event.current_step_s - event.step_s
        forced = planner.force_runtime_reconfigure
        noise = planner.evaluate_min_gain_ratio if event.modelled_layout else 0.0  # of simulated steps
        least_s = max(planner.min_gain_ratio, noise) * event.current_step_s
        if not forced and gain_s < least_s:
            return (DeclinePlan(f"it gains {gain_s:.1f} s a step, and the least gain is {least_s:.1f} s"),)
        leaving = self._drains(view)
        turns_s = {replica_id: waits.turns_s for replica_id, waits in leaving.items()}
        try:
            transition = plan_transition(before, plan, self._transitions, planner.transition(), turns_s)
        except UserError as error:  # no room for it as the replicas lie, or as the strategy wants it
            return (DeclinePlan(str(error)),)
        steps = self._steps_to_gain(view, changes.applied_at)
        cost_s = self._cost_s(transition, leaving)
        if not forced and gain_s * steps <= cost_s:
            return (
                DeclinePlan(f"it gains {gain_s * steps:.1f} s in {steps} steps, and costs {cost_s:.1f} s"),
            )
        return changes.begin(now, transition, leaving, view)

    def _drains(self, view: ClusterView) -> Drains:
        turn_tokens = self._triggers.history.mean_turn_tokens
        return drains(view, self._costs, turn_tokens, self._planner.runtime_drain_timeout_s)

    def _steps_to_gain(self, view: ClusterView, changed_at: int) -> int:
        lasted = max(self._planner.plan_interval, view.trainer.version - changed_at)
        return min(lasted, self._config.total_steps - view.trainer.version)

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

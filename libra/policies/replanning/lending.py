"""Decides how many rollout replicas the trainer borrows, and lends and recalls them by controller actions.

| Loan state | What happens | The loan advances when |
|---|---|---|
| `requested` | The replicas drain and stop | all are down |
| `fetching_state`, `zero_sync`, `activating` | The trainer adds their GPUs (`ResizeTrainer`) | the resize ends |
| `active` | The trainer has more data-parallel replicas | it is recalled |
| `returning` | The trainer releases the GPUs, or replicas that are still up stop | all GPUs are free |
| `returned` | The replicas restart in the same place, with their old ids | |

Actions are derived from the current state, so a late or missing event leaves nothing half done. One resize
either adds or removes whole data-parallel replicas. A loan is recalled if the trainer fails to grow, or one
of its engines or trainer ranks is lost. All loans are recalled if the last serving replica is lost. Once a backend
has rejected a resize, nothing more is lent.

Draining ends when waiting costs more than recomputing the remaining contexts (`worthwhile_drain_s`), or after
half of `elastic_hybrid_join_timeout_s`. After the full timeout the loan is recalled, unless a resize is
pending, since that may be waiting for a long train step.

For each number of replicas that the trainer might borrow, `libra.planner.step_model` predicts the step time from
recently finished trajectories and the replicas that would still serve. The Libra paper's rule compares training
time with rollout time, and its code measures both. This module predicts them, because rollout's own duration cannot
be measured while it waits for the trainer.

The default rule, `paying`, treats a run's first and last steps specially. At first only short trajectories
have finished and rollout looks too fast, so it lends only for a large gain. Once no more trajectories will
start, it minimizes the time to the end of the run (`libra.planner.last_steps`).
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf, log, prod
from typing import Final, NamedTuple, TypeAlias

import numpy as np

from libra.core import events as ev
from libra.core.actions import (
    Action,
    DrainReplica,
    ResizeTrainer,
    SetTimer,
    StartReplica,
    StopReplica,
)
from libra.core.events import LAYOUT
from libra.core.ids import FailureKind, Place, ReplicaId, ReplicaStatus
from libra.core.state import GONE
from libra.core.views import ClusterView, ReplicaView
from libra.cost.serving.step_time import ReplicaCost
from libra.cost.transitions import TransitionCost, worthwhile_drain_s
from libra.planner.config import PlannerConfig
from libra.planner.elastic.loan import Loan, LoanState, Order
from libra.planner.elastic.pool import BorrowSignal, HybridPool, PoolSituation, borrow_signal
from libra.planner.history import TrajectorySizes
from libra.planner.last_steps import LastSteps
from libra.planner.placement import PlacedReplica, Placement
from libra.planner.problem import Plan, Problem
from libra.planner.step_model import Prediction, StepModel
from libra.planner.transition import Transition

_FINISHED_PLACES: Final = (Place.FINISHED, Place.TRAINING)
_MAX_CHOICES: Final = 17
"""The most loan sizes to compare in a run's last steps. The comparison blocks routing, and is quadratic in this."""
_EARLY_GAIN_RATIO: Final = 1 / 3
"""The minimum predicted gain for lending replicas to the trainer while only short trajectories have finished.

It lies between the gains predicted for a balanced split, up to 29 % (experiments/elastic_short_steps.yaml),
and for an undersized trainer, about 40 % (experiments/elastic_pool.yaml).
"""


class Waits(NamedTuple):
    """The drain deadline chosen for one rollout replica, and the estimated cost of draining it.

    Attributes:
        until_s: The seconds to wait for the replica's in-flight turns before aborting them.
        turns_s: The expected wait for each of those turns, at most `until_s`.
        prefill_gpu_s: The GPU time to recompute their contexts on other replicas. A trajectory pays this when
            its aborted turn resumes or, if the turn finishes in time, on its next turn.
    """

    until_s: float
    turns_s: list[float]
    prefill_gpu_s: float


Drains: TypeAlias = Mapping[ReplicaId, Waits]


def drains(
    view: ClusterView, costs: Mapping[int, ReplicaCost], turn_tokens: float, most_s: float
) -> dict[ReplicaId, Waits]:
    """Estimate the cost of draining each replica now, in time linear in the number of trajectories.

    Args:
        turn_tokens: The mean output tokens of a turn.
        most_s: The drain timeout.
    """
    contexts: dict[ReplicaId, int] = dict.fromkeys(view.replicas, 0)
    for trajectory in view.trajectories.values():
        if trajectory.place is Place.GENERATING:
            contexts[trajectory.replica_id] += trajectory.prompt_tokens
    found: dict[ReplicaId, Waits] = {}
    for replica_id, replica in view.replicas.items():
        cost = costs[min(costs, key=lambda tp, own=replica.tp: (abs(log(tp / own)), tp))]
        # Assume that batching doubles the time of a decode step that only reads the weights.
        remaining_s = _remaining_s(replica.num_turns, 2.0 * turn_tokens * cost.decode_base_s)
        prefill_s = cost.prefill_per_token_s * contexts[replica_id] / max(1, replica.num_turns)
        until_s = min(most_s, worthwhile_drain_s(remaining_s, cost.prefill_base_s + prefill_s))
        turns_s = [min(until_s, each) for each in remaining_s]
        found[replica_id] = Waits(until_s, turns_s, cost.tp * prefill_s * replica.num_turns)
    return found


def _remaining_s(num_turns: int, mean_s: float) -> list[float]:
    """Estimate the remaining time of each in-flight turn, as quantiles of an exponential distribution.

    The distribution is memoryless, so a turn's age does not matter.
    """
    return [-mean_s * log(1 - (i + 0.5) / num_turns) for i in range(num_turns)]


_TIMER: Final = "loans"
_TIMER_TOLERANCE_S: Final = 1e-3
"""The tolerance for timers that fire early because of clock rounding."""

_HANDLED_EVENTS: Final = (
    ev.ReplicaDrained,
    ev.ReplicaStopped,
    ev.ReplicaLost,
    ev.ActionFailed,
    ev.TrainStepFinished,
    ev.TrainerResized,
)
_JOINING: Final = (LoanState.FETCHING_STATE, LoanState.ZERO_SYNC, LoanState.ACTIVATING)
_NO_LOANS: Final[frozenset[int]] = frozenset()


class Lending:
    """Executes loans of rollout replicas to the trainer, by emitting drain, resize and restart actions.

    Args:
        placement: The owner of each GPU when nothing is lent.
    """

    def __init__(self, placement: Placement, config: PlannerConfig) -> None:
        self.pool = HybridPool(placement, config)
        self._config = config
        self._training = _NO_LOANS  # The generations of the loans whose GPUs the trainer has.
        self._next: frozenset[int] | None = None  # The value of `_training` after the pending resize.
        self._why: dict[int, str] = {}  # Why each loan was started or recalled.
        self._drains_until_s: dict[int, float] = {}  # The drain deadline of each loan.
        self._wakes_s = inf  # The time of the last timer set.
        self._refused = False

    @property
    def is_at_rest(self) -> bool:
        """Whether no lent replica is currently joining the trainer or returning to rollout."""
        return all(loan.state is LoanState.ACTIVE for loan in self.pool.loans.values())

    # Planner commands

    def follow(
        self, now: float, signal: BorrowSignal, live: Sequence[ReplicaId], leaving: Drains, view: ClusterView
    ) -> Iterator[Action]:
        """Yield the actions that lend rollout replicas to the trainer, or recall them, as `signal` requests.

        Args:
            live: The serving replicas, in order of preference for lending.
            leaving: The estimated cost of draining each replica.
        """
        if self._refused:
            return
        for order in self._record_reasons(self.pool.follow(now, signal, live)):
            if order.state is LoanState.REQUESTED:
                drain_s = self._drain_s(order, leaving)
                self._drains_until_s[order.generation] = now + drain_s
                leaves = DrainReplica if drain_s > _TIMER_TOLERANCE_S else StopReplica
                for replica in order.replicas:
                    yield leaves(replica.replica_id, self._reason(order.generation))
        yield from self._advance(now, view)

    def make_way(self, now: float, transition: Transition, view: ClusterView) -> Iterable[Action]:
        """Recall from the trainer the lent replicas that block a change of GPU plan, and return the actions.

        Raises:
            UserError: If another change is in progress, or the new trainer layout does not match
                `elastic_hybrid_replica_size_gpus`.
        """
        self._record_reasons(self.pool.make_way(now, transition))
        return self._advance(now, view)

    def missing(self, view: ClusterView) -> list[PlacedReplica]:
        """Return the rollout replicas that are down, excluding those lent to the trainer."""
        lent = {replica for loan in self.pool.loans.values() for replica in loan.replicas}
        there = (each for each in self.pool.placement.replicas if each not in lent)
        return [each for each in there if view.replicas[each.replica_id].status in GONE]

    def let_go(self, view: ClusterView) -> bool:
        """Free the GPUs of permanently failed replicas for later plans, and return whether any were freed.

        Nothing is freed if all replicas have failed, since a plan needs at least one.
        """
        placement = self.pool.placement
        gone = [each for each in self.missing(view) if not view.replicas[each.replica_id].wanted]
        stay = tuple(each for each in placement.replicas if each not in gone)
        if not gone or not stay:
            return False
        self.pool.settle(replace(placement, replicas=stay))
        return True

    # Events

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterable[Action]:
        """Advance each loan of replicas to the trainer, and return its actions. Call this on every event."""
        if not self.pool.loans:
            return ()
        if self._next is not None and type(view.closed) is ResizeTrainer:
            return self._on_resized(now, event, view)
        if isinstance(event, ev.TrainStepFinished):
            self._record_reasons(self.pool.on_train_step(now, event.version))
        if isinstance(event, _HANDLED_EVENTS) or (isinstance(event, ev.TimerFired) and event.key == _TIMER):
            return self._advance(now, view)
        return ()

    def _on_resized(self, now: float, event: ev.Event, view: ClusterView) -> Iterator[Action]:
        """Continue lending or recalling replicas after a trainer resize. A failure recalls the joining ones."""
        before, after = self._training, self._next
        assert after is not None
        self._next = None
        if isinstance(event, ev.ActionFailed):
            self._refused |= event.kind is FailureKind.REFUSED
            for generation in sorted(after - before):
                self._record_reasons(self.pool.cancel(now, generation, event.message))
            # A failed shrink is retried only after another event.
            yield from self._advance(now, view, resize=False)
            return
        self._training = after
        for generation in sorted(after - before):
            for state in _JOINING:
                self.pool.report(generation, state)
        yield from self._advance(now, view)

    def _advance(self, now: float, view: ClusterView, *, resize: bool = True) -> Iterator[Action]:
        """Yield the next actions for all replicas that are moving between rollout and the trainer."""
        pool = self.pool
        if self._next is None:
            self._record_reasons(pool.on_time(now + _TIMER_TOLERANCE_S))
        if not any(replica.wanted and replica.status not in GONE for replica in view.replicas.values()):
            for generation in tuple(pool.loans):
                self._record_reasons(pool.cancel(now, generation, "nobody else serves"))
        for loan in tuple(pool.loans.values()):
            if loan.state is LoanState.REQUESTED:
                yield from self._vacate_replicas(now, loan, view)
            elif loan.is_lent:
                self._check_ranks(now, loan, view)
        for loan in tuple(pool.loans.values()):
            if loan.state is LoanState.RETURNING:
                yield from self._return_to_rollout(now, loan, view)
        if resize and not view.trainer.resizing:
            yield from self._resize(view)
        wakes_s = min((self._next_deadline_s(now, loan) for loan in pool.loans.values()), default=inf)
        if wakes_s not in (self._wakes_s, inf):
            self._wakes_s = wakes_s
            yield SetTimer(_TIMER, max(now, wakes_s), "a loan should be further by then")

    # Engines

    def _vacate_replicas(self, now: float, loan: Loan, view: ClusterView) -> Iterator[Action]:
        """Stop the replicas being lent to the trainer as they drain, or cancel if one dies or fails to stop."""
        replicas = _members(loan, view)
        for replica in replicas:
            if replica.status is ReplicaStatus.LOST or replica.wanted:
                what = "was lost" if replica.status is ReplicaStatus.LOST else "did not stop"
                reason = f"replica {replica.replica_id} {what}"
                self._record_reasons(self.pool.cancel(now, loan.generation, reason))
                return
        if all(replica.status is ReplicaStatus.STOPPED for replica in replicas):
            self.pool.report(loan.generation, loan.state)
            return
        yield from self._stop(
            replicas, loan, late=now + _TIMER_TOLERANCE_S >= self._drains_until_s[loan.generation]
        )

    def _return_to_rollout(self, now: float, loan: Loan, view: ClusterView) -> Iterator[Action]:
        """Restart the rollout replicas recalled from the trainer, once their GPUs are free.

        Replicas that are already serving are skipped.
        """
        if loan.generation in self._training | (self._next or _NO_LOANS):
            return
        replicas = _members(loan, view)
        yield from self._stop(replicas, loan, late=True)
        gone = [replica for replica in replicas if not replica.wanted]
        if any(replica.status not in GONE or replica.num_turns for replica in gone):
            return
        self.pool.report(loan.generation, loan.state)
        reason = self._reason(loan.generation)
        del self._why[loan.generation], self._drains_until_s[loan.generation]
        for replica in gone:
            yield StartReplica(replica.replica_id, replica.tp, replica.node_id, reason)

    def _stop(self, replicas: Iterable[ReplicaView], loan: Loan, *, late: bool) -> Iterator[Action]:
        """Stop the drained replicas. With `late`, draining has run out of time, so stop the draining ones too."""
        for replica in replicas:
            drained = replica.status is ReplicaStatus.DRAINED
            if drained or (late and replica.status is ReplicaStatus.DRAINING):
                yield StopReplica(replica.replica_id, self._reason(loan.generation))

    # The trainer

    def _check_ranks(self, now: float, loan: Loan, view: ClusterView) -> None:
        """Recall lent replicas if a trainer rank on their GPUs has died, which is reported as a lost replica."""
        lost = [each for each in loan.replicas if view.replicas[each.replica_id].status is ReplicaStatus.LOST]
        if lost:
            # Name the replica, because the planner's GPU numbers may differ from the launcher's.
            reason = f"a rank on the GPUs of replica {lost[0].replica_id} failed"
            self._record_reasons(self.pool.cancel(now, loan.generation, reason))

    def _resize(self, view: ClusterView) -> Iterator[Action]:
        """Yield one trainer resize, which releases recalled GPUs or, if there are none, adds newly lent ones."""
        loans = self.pool.loans
        wanted = frozenset(
            number for number, loan in loans.items() if loan.state in (*_JOINING, LoanState.ACTIVE)
        )
        leaving = self._training - wanted
        after = self._training - leaving if leaving else wanted
        changing = sorted(after ^ self._training)
        still_draining = any(loan.state is LoanState.REQUESTED for loan in loans.values())
        if not changing or (still_draining and not leaving):
            return  # Join all new loans at once, since each resize waits for a train step to end.
        layout, node_gpus = list(view.trainer.layout), list(view.trainer.node_gpus)
        sign, model_gpus = (-1 if leaving else 1), prod(layout[:3])
        for number in changing:
            layout[LAYOUT.index("dp")] += sign * len(loans[number].gpus) // model_gpus
            for replica in loans[number].replicas:
                node_gpus[replica.node_id] += sign * replica.tp
        self._next = after
        lent = sorted(replica.replica_id for number in after for replica in loans[number].replicas)
        yield ResizeTrainer(tuple(layout), tuple(node_gpus), self._reason(*changing), tuple(lent))

    # Deadlines and reasons

    def _drain_s(self, order: Order, leaving: Drains) -> float:
        """Return how long the rollout replicas that `order` lends to the trainer may drain their turns.

        They join the trainer together, so all get the slowest one's time, up to half of the join timeout.
        """
        if not self._config.runtime_drain_before_reconfigure:
            return 0.0
        worthwhile_s = max(leaving[replica.replica_id].until_s for replica in order.replicas)
        return min(worthwhile_s, self._config.elastic_hybrid_join_timeout_s / 2)

    def _next_deadline_s(self, now: float, loan: Loan) -> float:
        """Return when a loan of replicas to the trainer next needs a check: at its drain deadline or timeout."""
        drains_until_s = self._drains_until_s[loan.generation]
        drains = loan.state is LoanState.REQUESTED and now + _TIMER_TOLERANCE_S < drains_until_s
        return drains_until_s if drains else loan.deadline_s

    def _record_reasons(self, orders: Sequence[Order]) -> Sequence[Order]:
        for order in orders:
            if order.state in (LoanState.REQUESTED, LoanState.RETURNING):
                self._why[order.generation] = order.reason
        return orders

    def _reason(self, *generations: int) -> str:
        why = "; ".join(dict.fromkeys(self._why[generation] for generation in generations))
        return f"loan {', '.join(map(str, generations))}: {why}"


def _members(loan: Loan, view: ClusterView) -> list[ReplicaView]:
    return [view.replicas[replica.replica_id] for replica in loan.replicas]


class Borrower:
    """Decides from predicted step times how many rollout replicas to lend to the trainer, and which."""

    def __init__(
        self, config: PlannerConfig, problem: Problem, transitions: TransitionCost, total_steps: int
    ) -> None:
        self._config = config
        self.problem = problem
        self.transitions = transitions
        self._total_steps = total_steps
        self.planned_train_gpus = 0  # In the planner's latest plan.

    def signal(
        self,
        step: int,
        pool: HybridPool,
        sizes: TrajectorySizes,
        pressure: float,
        view: ClusterView,
        *,
        settled: bool = True,
    ) -> tuple[BorrowSignal, list[ReplicaId]]:
        """Decide how many data-parallel replicas the trainer should add on GPUs borrowed from rollout.

        Args:
            pressure: The utilization of rollout's queue or concurrency limit, whichever is higher.
            settled: Whether the run's first groups have all finished (`LengthHistory.is_settled`).

        Returns:
            The decision and the lendable rollout replicas, for `HybridPool.follow`.

        Raises:
            UserError: If the step time cannot be predicted.
        """
        live = self.lendable(view)
        model = StepModel(self.problem, sizes)
        if self.counts_down(view):
            # From here on loans only grow and cannot oscillate, so any gain counts once lengths are known.
            last = LastSteps(model, sizes, self.last_batches(view))
            signal = self._final_steps_signal(step, pool, live, last, 0.0 if settled else _EARLY_GAIN_RATIO)
            return self._with_scales(signal), live

        def predict(num_lent: int) -> Prediction:
            return model.predict(pool.outlook(num_lent, live))

        now, core = predict(pool.num_lent), pool.placement.layout
        situation = PoolSituation(
            step,
            num_lent=pool.num_lent,
            capacity=pool.capacity(live),
            train_s=now.train_s,
            rollout_s=max(now.rollout_s, now.cycle_s / self.problem.cycle.num_steps),
            pressure=pressure,
            num_planned=max(0, self.planned_train_gpus - core.num_gpus) // pool.replica_gpus,
        )

        # The rule amortizes a change over the signal's TTL. The next step is spent moving replicas. If fewer
        # steps than the TTL remain after it, the change costs more per step.
        ttl_steps = self._config.elastic_hybrid_signal_ttl_steps
        remaining_fraction = min(1.0, (self._total_steps - step - 1) / max(1, ttl_steps))

        def change_s(num: int) -> float:
            return self._change_cost_s(num, pool, now.train_s) / max(remaining_fraction, 1e-9)

        def step_s(num: int) -> float:
            then_s = predict(num).step_s
            doubtful = not settled and num > pool.num_lent and then_s > (1 - _EARLY_GAIN_RATIO) * now.step_s
            return inf if doubtful else then_s

        return self._with_scales(borrow_signal(self._config, situation, step_s, change_s)), live

    def _with_scales(self, signal: BorrowSignal) -> BorrowSignal:
        """Add to the signal's reason the factors by which measured steps corrected its prediction, if any."""
        problem = self.problem
        if (problem.train_scale, problem.rollout_scale) == (1.0, 1.0):
            return signal
        scales = f"training x {problem.train_scale:g}, rollout x {problem.rollout_scale:g}"
        reason = signal.reason.replace("(predicted)", f"(predicted, corrected by measured steps: {scales})")
        return replace(signal, reason=reason)

    def _final_steps_signal(
        self, step: int, pool: HybridPool, live: list[ReplicaId], last: LastSteps, min_gain_ratio: float
    ) -> BorrowSignal:
        """Choose how much the trainer borrows from rollout now so that the run ends soonest.

        The choice assumes that the trainer can borrow more in later steps.
        """
        numbers: dict[Plan, int] = {}
        for num in np.linspace(pool.num_lent, pool.capacity(live), _MAX_CHOICES).round().astype(int).tolist():
            numbers.setdefault(pool.outlook(num, live), num)
        remaining_s = last.remaining_s(list(numbers), self.transitions.join(pool.placement.layout))
        pays = remaining_s.min() < (1 - min_gain_ratio) * remaining_s[0]
        best = int(remaining_s.argmin()) if pays else 0
        num = list(numbers.values())[best]
        then_s, now_s = remaining_s[best], remaining_s[0]
        reason = (
            f"{then_s:.0f} s to the end with {num} borrowed, {now_s:.0f} s with {pool.num_lent} (predicted)"
        )
        return BorrowSignal(step, num, reason)

    def counts_down(self, view: ClusterView) -> bool:
        """Return whether lending to the trainer should minimize the run's remaining time, not the step time.

        This holds under the `paying` rule, once no more trajectories will start.
        """
        return self._config.elastic_hybrid_rule == "paying" and bool(self.last_batches(view))

    def last_batches(self, view: ClusterView) -> list[list[int]]:
        """Return, for each remaining train step, the tokens that its unfinished trajectories have generated.

        The list is empty until the run has started all the trajectories that it needs and will start no more.
        Call this after a train step, to build `LastSteps`.
        """
        problem, steps_left = self.problem, self._total_steps - view.trainer.version
        # No more will start if admission allows more, but only those that the remaining steps need have started.
        batches_allowed = view.serving_version + 1 + problem.batches_ahead
        if batches_allowed <= self._total_steps or view.num_active >= problem.max_concurrent_rollouts:
            return []
        begun = [group for group in view.groups.values() if group.num_started]  # Oldest first.
        if sum(group.size for group in begun) != steps_left * problem.batch_size:
            return []
        batches: list[list[int]] = [[] for _ in range(steps_left)]
        before = 0
        for group in begun:
            unfinished = (each for each in group.members() if each.place not in _FINISHED_PLACES)
            batches[before // problem.batch_size] += [each.output_tokens for each in unfinished]
            before += group.size
        return batches

    def lendable(self, view: ClusterView) -> list[ReplicaId]:
        """Return the ready rollout replicas in lending order: smallest TP size first, then least loaded.

        If the router needs certain TP sizes for its buckets, one replica of each size is excluded.
        """
        ready = [each for each in view.replicas.values() if each.status is ReplicaStatus.READY]
        ready.sort(key=lambda replica: (replica.tp, replica.num_resident, replica.replica_id))
        stays = (
            {replica.tp: replica.replica_id for replica in ready} if self.problem.constraints.mixes else {}
        )
        return [each.replica_id for each in ready if stays.get(each.tp) != each.replica_id]

    def _change_cost_s(self, num: int, pool: HybridPool, train_s: float) -> float:
        """Return the time lost by adding `num` trainer replicas on rollout's GPUs and later returning them.

        The result is idle GPU-seconds divided by the cluster's GPUs. The borrowed GPUs idle for a train step,
        until the trainer can add them, and again while their engines restart. The trainer's other GPUs stall
        while replicas join and leave.
        """
        placement, costs = pool.placement, self.transitions
        largest = max(replica.tp for replica in placement.replicas)
        idle_s = max(train_s, costs.config.join_boot_s) + costs.start_s(largest, warm=True)
        stall_s = costs.join(placement.layout).stall_s + costs.config.leave_s
        return (num * pool.replica_gpus * idle_s + len(placement.trainer) * stall_s) / placement.num_gpus

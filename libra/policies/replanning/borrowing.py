"""Decides how many rollout replicas the trainer borrows, and which are lent first.

For each candidate number, `libra.planner.step_model` predicts the step time from recently finished
trajectories and the replicas that would still serve. The Libra paper's rule compares training time with
rollout time, and its code measures both. This module predicts them, because rollout's own duration cannot be
measured while it waits for the trainer.

The default rule, `paying`, treats a run's first and last steps specially. At first only short trajectories
have finished and rollout looks too fast, so it lends only for a large gain. Once no more trajectories will
start, it minimizes the time to the end of the run (`libra.planner.last_steps`).
"""

from dataclasses import replace
from math import inf
from typing import Final

import numpy as np

from libra.core.ids import Place, ReplicaId, ReplicaStatus
from libra.core.views import ClusterView
from libra.cost.transitions import TransitionCost
from libra.planner.config import PlannerConfig
from libra.planner.elastic.pool import HybridPool
from libra.planner.elastic.signal import BorrowSignal, PoolSituation, borrow_signal
from libra.planner.history import TrajectorySizes
from libra.planner.last_steps import LastSteps
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.step_model import Prediction, StepModel

_FINISHED_PLACES: Final = (Place.FINISHED, Place.TRAINING)
_MAX_CHOICES: Final = 17
"""The most loan sizes to compare in a run's last steps. The comparison blocks routing, and is quadratic in this."""
_EARLY_GAIN_RATIO: Final = 1 / 3
"""The minimum predicted gain for lending replicas to the trainer while only short trajectories have finished.

It lies between the gains predicted for a balanced split, up to 29 % (experiments/elastic_short_steps.yaml),
and for an undersized trainer, about 40 % (experiments/elastic_pool.yaml).
"""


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
        problem, live = self.problem, self.lendable(view)
        signal = self._signal(step, pool, sizes, live, pressure, view, settled)
        if (problem.train_scale, problem.rollout_scale) != (1.0, 1.0):
            scales = f"training x {problem.train_scale:g}, rollout x {problem.rollout_scale:g}"
            reason = signal.reason.replace(
                "(predicted)", f"(predicted, corrected by measured steps: {scales})"
            )
            signal = replace(signal, reason=reason)
        return signal, live

    def _signal(
        self,
        step: int,
        pool: HybridPool,
        sizes: TrajectorySizes,
        live: list[ReplicaId],
        pressure: float,
        view: ClusterView,
        settled: bool,
    ) -> BorrowSignal:
        model = StepModel(self.problem, sizes)
        if self.counts_down(view):
            # From here on loans only grow and cannot oscillate, so any gain counts once lengths are known.
            last = LastSteps(model, sizes, self.last_batches(view))
            return self._final_steps_signal(step, pool, live, last, 0.0 if settled else _EARLY_GAIN_RATIO)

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

        return borrow_signal(self._config, situation, step_s, change_s)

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

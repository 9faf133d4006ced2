"""How many replicas the trainer borrows from rollout, and which are lent first.

What each number would do to a step is predicted by the planner's model (`libra.planner.step_model`) from trajectories
that have finished lately, with the replicas that would still serve. The published rule compares times of training and
rollout. The authors' code measures them, and here they are predicted as well: how long rollout takes by itself cannot
be measured while it waits for the trainer.

The cost of a change, there and back: GPUs that move do nothing for a train step, until the trainer can take them in,
and while their engines start again; all others of the trainer stand still while replicas join and leave it.

The first and last steps of a run are no steady state. At first only short trajectories are known and rollout seems
faster than it is, so our rule lends for a large gain only. When nothing more will begin, it goes by the time until
the run ends instead (`libra.planner.last_steps`).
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

_OVER: Final = (Place.FINISHED, Place.TRAINING)
_MAX_CHOICES: Final = 17
"""Numbers of loans that are weighed in the last steps: routing waits meanwhile, by the square of this."""
_EARLY_GAIN_RATIO: Final = 1 / 3
"""Least gain of a loan while only short trajectories are known. Chosen between what they promise where the split is
balanced, up to 29 % (experiments/elastic_short_steps.yaml), and where the trainer is too small, about 40 %
(experiments/elastic_pool.yaml)."""


class Borrower:
    """See the module. steps: of the run."""

    def __init__(
        self, config: PlannerConfig, problem: Problem, transitions: TransitionCost, total_steps: int
    ) -> None:
        self._config = config
        self.problem = problem
        self.transitions = transitions
        self._total_steps = total_steps
        self.planned_train_gpus = 0  # of the last plan that was found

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
        """What the configured rule wants after this train step, and `live` for `HybridPool.follow`.

        pressure: see `PoolSituation`. settled: see `LengthHistory.is_settled`.
        Raises UserError where a step cannot be predicted.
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
            # Loans only grow from here and cannot flap, so any gain will do once lengths are known.
            last = LastSteps(model, sizes, self.last_batches(view))
            return self._last_signal(step, pool, live, last, 0.0 if settled else _EARLY_GAIN_RATIO)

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

        # The rule reckons with as many steps as a signal lasts. Where fewer are left after the next one, during which
        # replicas are on their way, a change costs more of each.
        ttl_steps = self._config.elastic_hybrid_signal_ttl_steps
        left = min(1.0, (self._total_steps - step - 1) / max(1, ttl_steps))

        def change_s(num: int) -> float:
            return self._change_s(num, pool, now.train_s) / max(left, 1e-9)

        def step_s(num: int) -> float:
            then_s = predict(num).step_s
            doubtful = not settled and num > pool.num_lent and then_s > (1 - _EARLY_GAIN_RATIO) * now.step_s
            return inf if doubtful else then_s

        return borrow_signal(self._config, situation, step_s, change_s)

    def _last_signal(
        self, step: int, pool: HybridPool, live: list[ReplicaId], last: LastSteps, min_gain_ratio: float
    ) -> BorrowSignal:
        """How many to have on loan from now, given that more can follow."""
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
        """Whether loans go by the time until the run ends."""
        return self._config.elastic_hybrid_rule == "paying" and bool(self.last_batches(view))

    def last_batches(self, view: ClusterView) -> list[list[int]]:
        """`batches` of `LastSteps`, after a train step; none while further trajectories may begin.

        None will where no more has begun than the remaining steps take, though the gates would have let it.
        """
        problem, steps_left = self.problem, self._total_steps - view.trainer.version
        batches_allowed = view.serving_version + 1 + problem.batches_ahead
        if batches_allowed <= self._total_steps or view.num_active >= problem.max_concurrent_rollouts:
            return []
        begun = [group for group in view.groups.values() if group.num_started]  # oldest first
        if sum(group.size for group in begun) != steps_left * problem.batch_size:
            return []
        batches: list[list[int]] = [[] for _ in range(steps_left)]
        before = 0
        for group in begun:
            unfinished = (each for each in group.members() if each.place not in _OVER)
            batches[before // problem.batch_size] += [each.output_tokens for each in unfinished]
            before += group.size
        return batches

    def lendable(self, view: ClusterView) -> list[ReplicaId]:
        """Replicas that serve, those that are missed the least first: small ones, then those with little to do.

        A router with a bucket for some TP degree cannot do without, so one of each degree is left out.
        """
        ready = [each for each in view.replicas.values() if each.status is ReplicaStatus.READY]
        ready.sort(key=lambda replica: (replica.tp, replica.num_resident, replica.replica_id))
        stays = (
            {replica.tp: replica.replica_id for replica in ready} if self.problem.constraints.mixes else {}
        )
        return [each.replica_id for each in ready if stays.get(each.tp) != each.replica_id]

    def _change_s(self, num: int, pool: HybridPool, train_s: float) -> float:
        """See the module; in seconds of all GPUs."""
        placement, costs = pool.placement, self.transitions
        largest = max(replica.tp for replica in placement.replicas)
        idle_s = max(train_s, costs.config.join_boot_s) + costs.start_s(largest, warm=True)
        stall_s = costs.join(placement.layout).stall_s + costs.config.leave_s
        return (num * pool.replica_gpus * idle_s + len(placement.trainer) * stall_s) / placement.num_gpus

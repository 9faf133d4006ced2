"""How long a step of the whole pipeline takes under a plan: the planner's objective.

Rollout and training overlap, so a step lasts as long as the slowest of three things:

    training     the train step, and the publication that the trainer waits for (`libra.cost.train`, `.sync`).
    rollout      a batch at the rate at which replicas finish trajectories. At most max_concurrent_rollouts are under
                 way, each of them for its waits and its decoding; by Little's law that gives the rate. Nor are there
                 more than engines hold at once.
    staleness    A token may be K = max_head_offpolicyness versions old when it is trained on. So while the longest
                 trajectory lives, is trained on and published, at most K + 1 steps end: (cycle + training) / (K + 1).
                 With K = 0 that is synchronous training.

In a cycle all K + 1 batches have to be finished, and any replica may have one of the longest trajectories; the work
of the others comes on top of it (`libra.planner.rates`). A router that looks at lengths gives each replica what it
can finish in the cycle. One that does not gives each its fixed share, and the slowest counts.

docs/planner.md has the comparison with the simulator.
"""

from dataclasses import dataclass
from typing import Any, Final, Literal, TypeAlias

import numpy as np

from libra.cost.train import TrainCost
from libra.cost.train_layout import TrainLayout
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.rates import replica_rates
from libra.planner.side_by_side import SideBySide
from libra.workloads.table import Floats

Limit: TypeAlias = Literal["training", "rollout", "staleness"]


@dataclass(frozen=True, slots=True)
class Prediction:
    """Seconds a step, and what they come from; see the module.

    train_s: with the publication. rollout_s: a batch at the rate of all replicas. cycle_s: until the longest of the
    trajectories that the staleness bound lets be under way has ended. staleness_s: a step, by that.
    """

    step_s: float
    train_s: float
    rollout_s: float
    cycle_s: float
    staleness_s: float

    @property
    def limit(self) -> Limit:
        """What a step waits for."""
        parts: tuple[tuple[float, Limit], ...] = (
            (self.train_s, "training"),
            (self.rollout_s, "rollout"),
            (self.staleness_s, "staleness"),
        )
        return max(parts, key=lambda part: part[0])[1]


CYCLE, UNDER_WAY, FULL = range(3)
"""Rows of `StepModel.rollout`."""

ROLLOUT: Final = slice(UNDER_WAY, FULL + 1)
"""Those of them that are a step's."""


class StepModel:
    """The objective for one problem and one history: what does not depend on the plan is computed once.

    tp: degrees whose cost is known, rising, [d]. counts: replicas of each, [n, d], in whole numbers or not.
    cycle, decoding, full: trajectories side by side: all of a cycle; those that are decoded at once; those that pass
    through engines which always hold as many as they can.
    """

    def __init__(self, problem: Problem, sizes: TrajectorySizes) -> None:
        rates = replica_rates(problem, sizes)
        self.problem = problem
        self.tp = rates.tp
        self.waits_s = float(sizes.waits_s.mean())
        self.shares = np.ones(len(rates.tp)) if problem.routing == "evenly" else rates.tp.astype(np.float64)
        self._mean_tokens = float(sizes.context_tokens.mean())
        # Replicas take new weights once a step, and a trajectory is under way for so many steps.
        steps_under_way = problem.max_concurrent_rollouts / problem.batch_size
        self.cycle = SideBySide(
            rates.longest_s + rates.load_s * problem.cycle.num_steps, rates.work_s * rates.overlap
        )
        self.decoding = SideBySide(rates.steps_s + rates.load_s * steps_under_way, rates.work_s)
        self.full = SideBySide(rates.load_s, rates.steps_s / rates.slots + rates.work_s)

    def train_s(self, layout: TrainLayout) -> float:
        """A train step and its share of a publication."""
        problem = self.problem
        cost = TrainCost(problem.gpu, problem.model, layout, problem.train_cost, problem.gpus_per_node)
        step_s = cost.step_s(problem.batch_size * self._mean_tokens, self._mean_tokens)
        return step_s + problem.sync.publish_s(layout.num_gpus) / problem.sync_interval

    def rollout(self, counts: Floats) -> Floats:
        """Seconds by row, [3, n]: the CYCLE; a batch as far as trajectories UNDER_WAY allow, and as FULL engines
        do."""
        full_s = self.full.seconds(counts, self.problem.batch_size)
        num = self.problem.max_concurrent_rollouts
        under_way_s = self.problem.batch_size * self._unqueued_life_s(counts, num) / num
        return np.stack([self._cycle_s(counts), under_way_s, full_s])

    def life_s(self, counts: Floats, num_under_way: Floats) -> Floats:
        """Of a mean trajectory among so many, [n], on one set of replicas, [d]: decoding, waits and queueing."""
        counts, num = counts[None], num_under_way[:, None]
        return np.maximum(self._unqueued_life_s(counts, num), self.full.seconds(counts, num))

    def step_s(self, rollout: Floats, train_s: Floats | float) -> Floats:
        """Seconds of a step, [n], from the rows of `rollout`."""
        return np.maximum(self.rollout_side_s(rollout, train_s), train_s)

    def rollout_side_s(self, rollout: Floats, train_s: Floats | float) -> Floats:
        """The same if training alone did not count, [n]."""
        return np.maximum(rollout[ROLLOUT].max(axis=0), self._staleness_s(rollout[CYCLE], train_s))

    def _staleness_s(self, cycle_s: Any, train_s: Any) -> Any:
        """A step's part of a cycle and of the train steps that close it."""
        steps = self.problem.cycle
        return (cycle_s + steps.num_closing * train_s) / steps.num_steps

    def counts(self, rollout_tp: tuple[int, ...]) -> Floats:
        """How many replicas of each degree, [d]. Raises UserError for a degree whose cost is not known."""
        for tp in set(rollout_tp):
            self.problem.replica(tp)
        return np.array([rollout_tp.count(tp) for tp in self.tp.tolist()], dtype=np.float64)

    def predict(self, plan: Plan) -> Prediction:
        """See `predict`."""
        return self.prediction(self.train_s(plan.train), self.counts(plan.rollout_tp))

    def prediction(self, train_s: float, counts: Floats) -> Prediction:
        """Of one plan, from its training time and its replicas, [d]."""
        rows = self.rollout(counts[None])
        cycle_s = float(rows[CYCLE, 0])
        return Prediction(
            step_s=float(self.step_s(rows, train_s)[0]),
            train_s=train_s,
            rollout_s=float(rows[ROLLOUT, 0].max()),
            cycle_s=cycle_s,
            staleness_s=self._staleness_s(cycle_s, train_s),
        )

    def _cycle_s(self, counts: Floats) -> Floats:
        if self.problem.routing == "by_length":
            return self.cycle.seconds(counts, self.problem.cycle.num_trajectories)
        with np.errstate(divide="ignore"):
            each = self.problem.cycle.num_trajectories / (counts @ self.shares)
        life_s = self.cycle.base_s + self.cycle.work_s * self.shares * each[:, None]
        return np.where(counts > 0, life_s, 0.0).max(axis=1)

    def _unqueued_life_s(self, counts: Floats, num: Floats | float) -> Floats:
        """Y = decoding time of a mean trajectory: `speed * Y - lost` of them are decoded at once, and by Little's law
        that is Y / (Y + waits) of all `num` under way."""
        speed, lost = self.decoding.running_sums(counts)
        waits_s = self.waits_s
        half = (speed * waits_s - num - lost) / 2
        with np.errstate(divide="ignore", invalid="ignore"):
            root = (np.sqrt(half * half + speed * lost * waits_s) - half) / speed
            decoding_s = np.where(speed > 0, root, np.inf).min(axis=1)
        return decoding_s + waits_s


def predict(problem: Problem, plan: Plan, sizes: TrajectorySizes) -> Prediction:
    """How long a step takes under `plan`. Whether the plan fits the problem's GPUs and constraints is not asked.

    Raises UserError for a TP degree whose cost the problem does not have.
    """
    return StepModel(problem, sizes).predict(plan)

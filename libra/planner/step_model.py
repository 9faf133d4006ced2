"""Predicts the step time of a plan, which is the planner's objective. docs/reference/planner.md gives its limits.

A decode step of n sequences takes `base + n * each` seconds, so m concurrent trajectories occupy a replica for

    base * (steps until the longest has ended)  +  work * m

where `work` is what one trajectory adds by its tokens and prefills. Solving for m gives a replica's throughput, and
throughputs add up. The work includes groups that are discarded, and contexts that are computed again after a weight
load or an eviction (`libra.planner._contexts`).

Rollout and training overlap, so a step takes the longest of three times:

- Training: the train step and the weight publication.
- Rollout: one batch at the throughput that Little's law gives for the concurrency limit or the engines' capacity.
- Staleness: (cycle + training) / (K + 1) for K = max_head_offpolicyness, because at most K + 1 steps end while the
  longest trajectory is generated, trained on and published. With streaming, only the training that is left
  when the batch is complete counts here (`libra.planner.streaming`). Above K = 0, and with dynamic sampling,
  `libra.planner._pace` refines this term by how much the lives of groups and batches differ.

Slots for tools and rewards put a floor under the rollout and under the cycle (`libra.planner._slots`).

A cycle must finish K + 1 batches, and any replica may hold a longest trajectory. A length-aware router gives each
replica what it can finish in the cycle. Other routers give fixed shares, and the slowest replica counts.
"""

from dataclasses import dataclass, replace
from typing import Any, Final, Literal, TypeAlias

import numpy as np

from libra.cost.training._shared_prompts import sharing_factors
from libra.cost.training.layout import TrainLayout
from libra.cost.training.step_time import TrainCost
from libra.planner._concurrent_load import QUEUE_PARTS as QUEUE_PARTS  # Names with `as` were released here.
from libra.planner._contexts import evicted_share
from libra.planner._rates import ReplicaRates as ReplicaRates
from libra.planner._rates import SteadyState, degrees_of, rates_of
from libra.planner._rates import replica_rates as replica_rates
from libra.planner._rates import trajectory_loads as trajectory_loads
from libra.planner._replica_model import TrajectoryLoads as TrajectoryLoads
from libra.planner._slots import batch_s, trajectory_s
from libra.planner._train_length import priced_tokens
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.streaming import Arrivals
from libra.workloads.table import Floats


@dataclass(frozen=True, slots=True, eq=False)
class SideBySide:
    """base_s, work_s: by degree, [d]. counts: replicas by degree, [n, d], in whole numbers or not."""

    base_s: Floats
    work_s: Floats

    def finished(self, seconds: float) -> Floats:
        """What one replica of each degree finishes in so many seconds, [d]."""
        return np.maximum(seconds - self.base_s, 0.0) / self.work_s

    def seconds(self, counts: Floats, num: Floats | float) -> Floats:
        """Until so many (a number, or [n, 1]) are finished, [n]; infinite without replicas."""
        speed, lost = self.running_sums(counts)
        with np.errstate(divide="ignore", invalid="ignore"):
            return np.where(speed > 0, (num + lost) / speed, np.inf).min(axis=1)

    def running_sums(self, counts: Floats) -> tuple[Floats, Floats]:
        """What is finished a second, and what base costs of it, by the degree of least base, the 2 least, ..., [n,
        d].

        Degrees whose base is longer than Y finish nothing. So those that do are some of least base, and of all such
        choices the right one is that which is finished first.
        """
        order = np.argsort(self.base_s, kind="stable")
        speed = counts[:, order] / self.work_s[order]
        return np.cumsum(speed, axis=1), np.cumsum(speed * self.base_s[order], axis=1)


_BISECTIONS: Final = 50
_EXACT: Final = 1e-9
_NOTABLE_WAIT: Final = 1.05
"""A rare late batch lengthens the mean step a little, even where training or rollout sets the pace."""


Limit: TypeAlias = Literal["training", "rollout", "staleness"]


@dataclass(frozen=True, slots=True)
class Prediction:
    """Seconds a step, and what they come from; see the module.

    train_s: with the publication. rollout_s: a batch at the rate of all replicas. cycle_s: until the longest of the
    trajectories that the staleness bound lets be under way has ended. staleness_s: a step, by that.
    waits_for_slots: the slots of tools and rewards set the step, so more replicas would not shorten it.
    """

    step_s: float
    train_s: float
    rollout_s: float
    cycle_s: float
    staleness_s: float
    waits_for_slots: bool = False

    @property
    def limit(self) -> Limit:
        """What a step mostly waits for."""
        parts: tuple[tuple[float, Limit], ...] = (
            (self.train_s, "training"),
            (self.rollout_s, "rollout"),
            (self.staleness_s / _NOTABLE_WAIT, "staleness"),
        )
        return max(parts, key=lambda part: part[0])[1]


CYCLE, UNDER_WAY, FULL = range(3)
"""Rows of `StepModel.rollout`."""

ROLLOUT: Final = slice(UNDER_WAY, FULL + 1)
"""Those of them that are a step's."""


def modelled_train_s(problem: Problem, layout: TrainLayout, num_tokens: float, mean_tokens: float) -> float:
    """Price a train step and its share of a weight sync, before any correction."""
    cost = TrainCost(problem.gpu, problem.model, layout, problem.train_cost, problem.gpus_per_node)
    sync_s = problem.sync.publish_s(layout.num_gpus) + problem.sync.trainer_wait_s(1, layout)
    return cost.step_s(num_tokens, mean_tokens) + sync_s / problem.sync_interval


def shared_fraction(problem: Problem, layout: TrainLayout, sizes: TrajectorySizes) -> float:
    """Return what is left of `modelled_train_s` where prompts are computed once, judged by one typical group."""
    if not problem.trainer.share_prompts:
        return 1.0
    count, prompt = problem.group_size, round(float(sizes.prompt_tokens.mean()))
    rests = np.quantile(sizes.context_tokens - sizes.prompt_tokens, (np.arange(count) + 0.5) / count)
    cost = TrainCost(problem.gpu, problem.model, layout, problem.train_cost, problem.gpus_per_node)
    group = prompt - 1, [prompt + round(rest) for rest in rests.tolist()]
    fewer, longer = sharing_factors(cost, [group], max(1, layout.dp * count // problem.batch_size))
    mean, length = float(sizes.context_tokens.mean()), priced_tokens(problem, sizes)
    shared_s = modelled_train_s(problem, layout, fewer * problem.batch_size * mean, longer * length)
    return shared_s / modelled_train_s(problem, layout, problem.batch_size * mean, length)


class StepModel:
    """The objective for one problem and one history: what does not depend on the plan is computed once.

    tp: degrees whose cost is known, rising, [d]. counts: replicas of each, [n, d], in whole numbers or not.
    cycle, decoding, full: trajectories side by side: all of a cycle; those that are decoded at once; those that pass
    through engines which always hold as many as they can. num_in_cycle, num_started: the trajectories whose work a
    cycle and a step hold.
    """

    def __init__(self, problem: Problem, sizes: TrajectorySizes) -> None:
        flow, degrees, scale = (
            SteadyState.of(problem, sizes),
            degrees_of(problem, sizes),
            problem.rollout_scale,
        )
        rates = rates_of(degrees, flow.company)
        times = {name: scale * getattr(rates, name) for name in ("work_s", "steps_s", "longest_s", "load_s")}
        rates = replace(rates, **times)
        self.problem = problem
        self.tp = rates.tp
        self.num_in_cycle, self.num_started = flow.company.num_trajectories, flow.num_started
        self._eviction_s = scale * np.array([each.eviction_s() for each in degrees])
        self._peak = flow.contexts.peak
        self._capacity_tokens = np.array([each.cost.kv_capacity_tokens for each in degrees])
        self._num_ranks = np.array([each.cost.attention_ranks for each in degrees])
        self._tail_s = rates.longest_s - rates.steps_s - scale * float(sizes.waits_s.mean())
        self.waits_s = scale * float(sizes.waits_s.mean())
        self.shares = np.ones(len(rates.tp)) if problem.routing == "evenly" else rates.tp.astype(np.float64)
        self._sizes, self._mean_tokens = sizes, float(sizes.context_tokens.mean())
        self._length = priced_tokens(problem, sizes)
        # Replicas take new weights once a step, and a trajectory is under way for so many steps.
        steps_under_way = problem.max_concurrent_rollouts / self.num_started
        self.cycle = SideBySide(
            rates.longest_s + rates.load_s * problem.cycle.num_steps, rates.work_s * rates.overlap
        )
        self.decoding = SideBySide(rates.steps_s + rates.load_s * steps_under_way, rates.work_s)
        self.full = SideBySide(rates.load_s, rates.steps_s / rates.slots + rates.work_s)
        self.arrivals = Arrivals.whole()
        if problem.stream_training:
            self.arrivals = degrees[-1].arrivals(flow.company)
        self._pace = flow.pace
        self._floors_s = np.zeros((3, 1))  # by row of `rollout`
        if problem.slots is not None:
            generation_s = degrees[len(degrees) // 2].queued_generation_s(flow.company)
            self._floors_s[CYCLE] = scale * batch_s(problem, sizes, generation_s)
            self._floors_s[UNDER_WAY] = scale * self.num_started * trajectory_s(problem, sizes)

    def slots_limit(self, step_s: Floats | float, train_s: Floats | float) -> Any:
        """Return whether the slots alone make a step as long as this, beside such a trainer."""
        if not self._floors_s.any():
            return np.zeros(np.shape(step_s), dtype=np.bool_)
        return self.rollout_side_s(self._floors_s, train_s) >= step_s * (1 - _EXACT)

    @property
    def steps_in_a_cycle(self) -> float:
        """The steps that may end while the longest trajectory is generated, if training takes no time."""
        return self._pace.steps_in_a_cycle if self._pace else self.problem.cycle.num_steps

    def train_s(self, layout: TrainLayout) -> float:
        """A train step and its share of a weight sync."""
        problem, mean_tokens = self.problem, self._mean_tokens
        scale = problem.train_scale * shared_fraction(problem, layout, self._sizes)
        return scale * modelled_train_s(problem, layout, problem.batch_size * mean_tokens, self._length)

    def rollout(self, counts: Floats) -> Floats:
        """Seconds by row, [3, n]: the CYCLE; a batch as far as trajectories UNDER_WAY allow, and as FULL engines
        do."""
        return np.maximum(self.rollout_of_gpus(counts), self._floors_s)

    def rollout_of_gpus(self, counts: Floats) -> Floats:
        """The same if no tool call or reward waited for a slot."""
        rows = self._linear_rollout(counts)
        if not self.problem.counts_all_work:
            return rows
        rows += self._evictions_s(counts)
        if self.problem.cycle.num_steps == 1 and self.problem.kept_share == 1:
            # No next batch keeps full engines busy, so the longest of those that they admit last ends on its own.
            rows[CYCLE] = np.maximum(rows[CYCLE], rows[FULL] + ((counts > 0) * self._tail_s).max(axis=1))
        return rows

    def least_rollout(self, counts: Floats) -> Floats:
        """The same if no KV cache overflowed. Only these rows are linear, as the bounds of a search need them."""
        return np.maximum(self._linear_rollout(counts), self._floors_s)

    def _linear_rollout(self, counts: Floats) -> Floats:
        full_s = self.full.seconds(counts, self.num_started)
        num = self.problem.max_concurrent_rollouts
        under_way_s = self.num_started * self._unqueued_life_s(counts, num) / num
        return np.stack([self._cycle_s(counts), under_way_s, full_s])

    def _evictions_s(self, counts: Floats) -> Floats:
        """What overflowing KV caches add to each row, on the replica where that is most."""
        shares = self.tp if self.problem.routing == "by_length" else self.shares
        each = shares / np.maximum(counts @ shares, 1e-9)[:, None]
        held = self._peak.on_replica(each, self._num_ranks, self.problem.group_size) / self._capacity_tokens
        added_s = (counts > 0) * evicted_share(held) * self._eviction_s * each
        # Engines that evict are never idle, so all batches in flight delay the longest trajectory.
        in_cycle = max(self.num_in_cycle, self.problem.cycle.num_trajectories)
        nums = np.array([in_cycle, self.num_started, self.num_started])
        return nums[:, None] * added_s.max(axis=1)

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
        if self._pace is not None:
            return self._pace.step_s(cycle_s, self._left_s(cycle_s, train_s))
        if not self.problem.stream_training:
            return (cycle_s + steps.num_closing * train_s) / steps.num_steps
        return (self.arrivals.end_s(cycle_s, train_s) + (steps.num_closing - 1) * train_s) / steps.num_steps

    def _left_s(self, cycle_s: Any, train_s: Any) -> Any:
        """The training that is left when a batch is complete."""
        if not self.problem.stream_training:
            return train_s
        finite_s = np.nan_to_num(cycle_s, posinf=0.0)
        return self.arrivals.end_s(finite_s, train_s) - finite_s

    def longest_cycle_s(self, step_s: float, train_s: float) -> float:
        """The longest cycle with which the staleness bound allows a step of `step_s`."""
        if self._pace is not None:
            low_s, high_s = 0.0, step_s * self.steps_in_a_cycle
            for _ in range(_BISECTIONS):
                middle_s = (low_s + high_s) / 2
                is_in_time = self._staleness_s(middle_s, train_s) <= step_s
                low_s, high_s = (middle_s, high_s) if is_in_time else (low_s, middle_s)
            return low_s
        steps = self.problem.cycle
        return self.arrivals.longest_cycle_s(
            steps.num_steps * step_s - (steps.num_closing - 1) * train_s, train_s
        )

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
        cycle_s, step_s = float(rows[CYCLE, 0]), float(self.step_s(rows, train_s)[0])
        return Prediction(
            step_s=step_s,
            train_s=train_s,
            rollout_s=float(rows[ROLLOUT, 0].max()),
            cycle_s=cycle_s,
            staleness_s=float(self._staleness_s(cycle_s, train_s)),
            waits_for_slots=step_s > train_s and bool(self.slots_limit(step_s, train_s).all()),
        )

    def _cycle_s(self, counts: Floats) -> Floats:
        if self.problem.routing == "by_length":
            return self.cycle.seconds(counts, self.num_in_cycle)
        with np.errstate(divide="ignore"):
            each = self.num_in_cycle / (counts @ self.shares)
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

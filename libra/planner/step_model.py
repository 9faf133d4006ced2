"""Predicts the step time of a plan, which is the planner's objective. docs/reference/planner.md gives its limits.

A decode step of n sequences takes `base + n * each` seconds, so m concurrent trajectories occupy a replica for

    base * (steps until the longest has ended)  +  work * m

where `work` is what one trajectory adds by its tokens and prefills. Solving for m gives a replica's throughput, and
throughputs add up. Prefixes recomputed after a weight load and prompts shared by a group are left out, because they
roughly cancel.

Rollout and training overlap, so a step takes the longest of three times:

- Training: the train step and the weight publication.
- Rollout: one batch at the throughput that Little's law gives for the concurrency limit or the engines' capacity.
- Staleness: (cycle + training) / (K + 1) for K = max_head_offpolicyness, because at most K + 1 steps end while the
  longest trajectory is generated, trained on and published. With streaming, only the training that is left
  when the batch is complete counts here (`libra.planner.streaming`). Where `max_batches_ahead` differs from K,
  `libra.planner._work_ahead` takes the place of this term.

A cycle must finish K + 1 batches, and any replica may hold a longest trajectory. A length-aware router gives each
replica what it can finish in the cycle. Other routers give fixed shares, and the slowest replica counts.
"""

from dataclasses import dataclass, replace
from typing import Any, Final, Literal, TypeAlias

import numpy as np

from libra.core._asynchrony import NO_AGE_LIMIT
from libra.cost.serving.step_time import ReplicaCost
from libra.cost.training._shared_prompts import sharing_factors
from libra.cost.training.layout import TrainLayout
from libra.cost.training.step_time import TrainCost
from libra.planner._work_ahead import WorkAhead, cycle_of, group_lives
from libra.planner.history import TrajectorySizes, chance_of_longest, expected_longest
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.streaming import Arrivals
from libra.workloads.table import Floats, Ints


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
QUEUE_PARTS: Final = 8
"""Places in the queue for a start that are told apart."""


@dataclass(frozen=True, slots=True, eq=False)
class ReplicaRates:
    """One entry a TP degree, rising, [d]; seconds.

    work_s: what a mean trajectory adds to a replica's time. steps_s: the steps of a mean trajectory without what
    sequences add to them. longest_s: life of the longest trajectory of a batch on a replica that it has to itself,
    decoding and waits. overlap: share of a cycle's work that others do meanwhile. slots: sequences that a replica
    holds at once. load_s: how long it serves nothing in a train step, because it takes new weights.
    """

    tp: Ints
    work_s: Floats
    steps_s: Floats
    longest_s: Floats
    overlap: Floats
    slots: Floats
    load_s: Floats


def replica_rates(problem: Problem, sizes: TrajectorySizes) -> ReplicaRates:
    """Rates of all degrees whose cost the problem has."""
    company = _Company.of(problem, sizes)
    costs = sorted(problem.replicas, key=lambda cost: cost.tp)
    rows = [_Degree(cost, problem, sizes).rates(company) for cost in costs]
    return ReplicaRates(np.array([cost.tp for cost in costs], dtype=np.int64), *np.array(rows).T)


@dataclass(frozen=True, slots=True, eq=False)
class TrajectoryLoads:
    """What single trajectories ask of replicas of one TP degree; seconds.

    life_s: of each on a replica that it has to itself, decoding and waits, [n]. work_s: what each adds to a replica's
    time, [n]. redo_s: what one adds that is cut off in the middle of a turn and goes on elsewhere, with the tokens
    that it has: its context is computed again. slots: sequences that a replica holds at once.
    """

    life_s: Floats
    work_s: Floats
    redo_s: float
    slots: float


def trajectory_loads(problem: Problem, sizes: TrajectorySizes, tp: int) -> TrajectoryLoads:
    """By the same law as `replica_rates`, trajectory by trajectory. Raises UserError for a degree without a cost."""
    return _Degree(problem.replica(tp), problem, sizes).loads(_Company.of(problem, sizes))


@dataclass(frozen=True, slots=True, eq=False)
class _Company:
    """Who else is there while a trajectory generates, if all trajectories of a cycle begin side by side.

    longest_tokens: output of the longest trajectory. overlap: by trajectory, the share of a cycle's work that others
    do while it generates, or before it may begin, [n]; no more than the limit on those under way lets them.
    queueing: for equal parts of those that begin together, how far they stand in the queue for a place, from 0
    (none) to 1 (its end), [parts, 1].
    """

    longest_tokens: float
    overlap: Floats
    queueing: Floats

    @classmethod
    def of(cls, problem: Problem, sizes: TrajectorySizes) -> "_Company":
        """See the class."""
        output, cycle = sizes.output_tokens.astype(np.float64), problem.cycle
        rising = np.sort(output)
        shorter = np.searchsorted(rising, output)
        sums = np.concatenate([[0.0], np.cumsum(rising)])
        # E[min(another's output, its own)]
        beside = (sums[shorter] + (len(rising) - shorter) * output) / len(rising)
        at_once = min(1.0, problem.max_concurrent_rollouts / cycle.num_trajectories)
        before = cycle.num_queued / cycle.num_trajectories
        overlap = np.minimum(np.minimum(beside, at_once * output) / output.mean() + before, 1.0)
        begun = 1.0 - cycle.num_queued / cycle.num_beginning
        parts = (np.arange(QUEUE_PARTS) + 0.5) / QUEUE_PARTS
        queueing = np.maximum(parts - begun, 0.0) / max(1.0 - begun, 1e-9)
        return cls(expected_longest(output, cycle.num_beginning), overlap, queueing[:, None])


class _Degree:
    """Replicas of one TP degree, and trajectories of these sizes."""

    def __init__(self, cost: ReplicaCost, problem: Problem, sizes: TrajectorySizes) -> None:
        self.cost = cost
        self.problem = problem
        self.sizes = sizes
        self.context_tokens = sizes.mean_context_tokens()
        self.context_s = cost.decode_per_context_token_s * cost.dispersed_kv_factor
        # Of what is done side by side, a replica's part if half of the GPUs served. It decides how many experts of a
        # mixture a step reads, and whether the host keeps up; of a dense model on a good host nothing depends on it.
        self.part = 2.0 * cost.tp / problem.num_gpus
        self.held_tokens = self.context_tokens + problem.model.state_tokens(cost.tp)
        self.max_num_seqs = problem.max_num_seqs * cost.attention_ranks
        self.at_once = min(self.max_num_seqs, problem.max_concurrent_rollouts * self.part)
        self.seq_s = cost.decode_per_seq_s
        if cost.draft_steps:  # a sequence's costs are spread over the tokens that a step gives it
            batch = min(max(1, round(self.at_once)), len(cost.draft_steps) - 1)
            step = cost.draft_steps[batch]
            self.seq_s *= (1.0 + step.drafted_tokens / batch) / (1.0 + step.accepted)
            self.context_s = step.context_s / cost.crowding(batch) / (1.0 + step.accepted)
        self.each_s = self.seq_s + self.context_s * self.context_tokens

    def rates(self, company: _Company) -> tuple[float, ...]:
        """Fields of `ReplicaRates` after `tp`."""
        problem = self.problem
        steps_s = float(self.sizes.output_tokens.mean()) * self._base_s(self.at_once)
        slots = min(self.max_num_seqs, self.cost.kv_capacity_tokens / self.held_tokens)
        loads = problem.sync.config.mode != "none"
        load_s = problem.sync.load_s(self.cost.tp) / problem.sync_interval if loads else 0.0
        return self._work_s(), steps_s, *self._longest(company, steps_s), slots, load_s

    def loads(self, company: _Company) -> TrajectoryLoads:
        """See `trajectory_loads`."""
        sizes = self.sizes
        output = sizes.output_tokens.astype(np.float64)
        return TrajectoryLoads(
            life_s=self._life_s(company),
            work_s=self._work_s() * output / output.mean(),
            redo_s=self._prefill_s(self.context_tokens),
            slots=min(self.max_num_seqs, self.cost.kv_capacity_tokens / self.held_tokens),
        )

    def arrivals(self, company: _Company) -> Arrivals:
        """When the groups of a batch complete, among the other trajectories of a cycle."""
        problem, life_s = self.problem, self.shared_life_s(company)
        return Arrivals.of(life_s, self.sizes.context_tokens, problem.group_size, problem.batch_size)

    def shared_life_s(self, company: _Company) -> Floats:
        """Of each trajectory among the others of a cycle."""
        others_s = self._work_s() * self.problem.cycle.num_trajectories * self.part
        return self._life_s(company) + company.overlap * others_s

    def _work_s(self) -> float:
        """A mean trajectory's tokens, its first prompt, and what tools return."""
        sizes = self.sizes
        prompt, turns = float(sizes.prompt_tokens.mean()), float(sizes.num_turns.mean())
        output = float(sizes.output_tokens.mean())
        # Turns begin as often as they end. Only the prompts of a batch that nothing holds back begin together.
        per_step = self.at_once * turns / output
        cycle = self.problem.cycle
        together = per_step if cycle.num_queued else max(per_step, self.at_once / cycle.num_steps)
        work_s = output * self.each_s + self._prefill_s(prompt, together)
        if turns > 1.0:
            payload = (float(sizes.fresh_tokens.mean()) - prompt) / (turns - 1.0)
            work_s += (turns - 1.0) * self._prefill_s(payload, per_step)
        return work_s

    def _longest(self, company: _Company, steps_s: float) -> tuple[float, float]:
        """Expected life of the longest trajectory, and its overlap.

        Which one is the longest is decided in company. Alone on a fast replica it would be one that waits for tools,
        which others hardly delay; among others it is one that generates much.
        """
        sizes, cycle = self.sizes, self.problem.cycle
        life_s = self._life_s(company)
        overlap = company.overlap
        if cycle.num_queued:
            # Who has to queue waits until as many as stand before it have passed through.
            rounds = cycle.num_queued / self.problem.max_concurrent_rollouts
            queue_s = (steps_s + float(sizes.waits_s.mean())) * rounds * company.queueing
            life_s, overlap = (life_s + queue_s).ravel(), np.tile(overlap, len(queue_s))
        others_s = self._work_s() * cycle.num_trajectories * self.part
        chance = chance_of_longest(life_s + overlap * others_s, cycle.num_beginning)
        return float(chance @ life_s), float(chance @ overlap)

    def _life_s(self, company: _Company) -> Floats:
        """Of each trajectory on a replica that it has to itself."""
        sizes = self.sizes
        tokens = self.problem.cycle.num_trajectories * self.part * float(sizes.output_tokens.mean())
        token_s = self._base_s(tokens / company.longest_tokens) + self.seq_s
        context_s = self.context_s * self.cost.attention_ranks * sizes.decode_context_tokens
        return sizes.output_tokens * (token_s + context_s) + sizes.waits_s

    def _base_s(self, num_seqs: float) -> float:
        """A decode step of so many sequences, without what each of them adds."""
        cost, batch = self.cost, max(1, round(num_seqs))
        if cost.draft_steps:
            batch = min(batch, len(cost.draft_steps) - 1)
            token_s = cost.draft_steps[batch].token_s(batch * self.context_tokens)
            return max(0.0, token_s - batch * self.each_s)
        gpu_s = cost.decode_fixed_s(batch) + self.context_s * batch * self.context_tokens
        return max(0.0, max(gpu_s, cost.decode_host_s(batch)) - batch * self.each_s)

    def _prefill_s(self, tokens: float, num_prompts: float = 1.0) -> float:
        """What a step takes longer that prefills so many tokens as well. num_prompts: that begin together."""
        cost, batch, fresh = self.cost, max(1, round(self.at_once)), max(1, round(tokens))
        decode_s = max(cost.decode_fixed_s(batch), cost.decode_host_s(batch))
        gpu_s = cost.prefill_gpu_s(batch, 0, fresh, fresh * self.context_tokens)
        gpu_s += cost.crowded_prefill_s(max(1, round(num_prompts)), fresh, fresh * self.context_tokens)
        # The host launches such a step kernel by kernel; ahead, if the engine lets it.
        host_s = cost.host_s(batch + fresh, batch + 1) - (decode_s if cost.async_scheduling else 0.0)
        return max(0.0, max(gpu_s, host_s) - decode_s)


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
    mean = float(sizes.context_tokens.mean())
    shared_s = modelled_train_s(problem, layout, fewer * problem.batch_size * mean, longer * mean)
    return shared_s / modelled_train_s(problem, layout, problem.batch_size * mean, mean)


def _work_ahead(problem: Problem, sizes: TrajectorySizes) -> WorkAhead:
    """The lives of groups keep their proportions on other replicas, so those on the smallest stand for all."""
    smallest = min(problem.replicas, key=lambda cost: cost.tp)

    def lives_s(each: Problem) -> Floats:
        return _Degree(smallest, each, sizes).shared_life_s(_Company.of(each, sizes))

    life_s, stretch = lives_s(problem), None
    if problem.waits_for_old and problem.max_head_offpolicyness < NO_AGE_LIMIT:
        waited_for_s = lives_s(replace(problem, max_batches_ahead=None))
        stretch = cycle_of(waited_for_s, problem) / cycle_of(life_s, problem)
    return WorkAhead(problem, group_lives(life_s, sizes.prompt_tokens, problem), stretch)


class StepModel:
    """The objective for one problem and one history: what does not depend on the plan is computed once.

    tp: degrees whose cost is known, rising, [d]. counts: replicas of each, [n, d], in whole numbers or not.
    cycle, decoding, full: trajectories side by side: all of a cycle; those that are decoded at once; those that pass
    through engines which always hold as many as they can.
    """

    def __init__(self, problem: Problem, sizes: TrajectorySizes) -> None:
        rates, scale = replica_rates(problem, sizes), problem.rollout_scale
        times = {name: scale * getattr(rates, name) for name in ("work_s", "steps_s", "longest_s", "load_s")}
        rates = replace(rates, **times)
        self.problem = problem
        self.tp = rates.tp
        self.waits_s = scale * float(sizes.waits_s.mean())
        self.shares = np.ones(len(rates.tp)) if problem.routing == "evenly" else rates.tp.astype(np.float64)
        self._sizes, self._mean_tokens = sizes, float(sizes.context_tokens.mean())
        # Replicas take new weights once a step, and a trajectory is under way for so many steps.
        steps_under_way = problem.max_concurrent_rollouts / problem.batch_size
        self.cycle = SideBySide(
            rates.longest_s + rates.load_s * problem.cycle.num_steps, rates.work_s * rates.overlap
        )
        self.decoding = SideBySide(rates.steps_s + rates.load_s * steps_under_way, rates.work_s)
        self.full = SideBySide(rates.load_s, rates.steps_s / rates.slots + rates.work_s)
        self.arrivals = Arrivals.whole()
        if problem.stream_training:
            largest = _Degree(problem.replica(int(rates.tp[-1])), problem, sizes)
            self.arrivals = largest.arrivals(_Company.of(problem, sizes))
        self._work_ahead = _work_ahead(problem, sizes) if problem.has_two_limits else None

    @property
    def steps_in_a_cycle(self) -> float:
        """The steps that may end while the longest trajectory is generated, if training takes no time."""
        return self._work_ahead.steps_in_a_cycle if self._work_ahead else self.problem.cycle.num_steps

    def train_s(self, layout: TrainLayout) -> float:
        """A train step and its share of a weight sync."""
        problem, mean_tokens = self.problem, self._mean_tokens
        scale = problem.train_scale * shared_fraction(problem, layout, self._sizes)
        return scale * modelled_train_s(problem, layout, problem.batch_size * mean_tokens, mean_tokens)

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
        if self._work_ahead is not None:
            return self._work_ahead.step_s(cycle_s, self._left_s(cycle_s, train_s))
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
        if self._work_ahead is not None:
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
        cycle_s = float(rows[CYCLE, 0])
        return Prediction(
            step_s=float(self.step_s(rows, train_s)[0]),
            train_s=train_s,
            rollout_s=float(rows[ROLLOUT, 0].max()),
            cycle_s=cycle_s,
            staleness_s=float(self._staleness_s(cycle_s, train_s)),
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

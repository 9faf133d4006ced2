"""How long replicas of each TP degree take for trajectories like the recent ones.

A decode step of n sequences takes `base + n * each` seconds (`libra.cost.rollout`). So m trajectories that begin
side by side keep a replica busy for

    base * (steps until the longest has ended)  +  work * m

where `work` is all that one trajectory adds: its tokens in steps that run anyway, and its prefills. The same law with
the steps of a mean trajectory says how long one takes among n that are always under way. Everything that a plan's
rollout does follows from these few numbers by degree (`libra.planner.step_model`).

Left out: prefixes computed again after a weight load, and prompts that siblings compute only once; the two are about
as large, and of opposite sign.
"""

from dataclasses import dataclass
from typing import Final

import numpy as np

from libra.cost.rollout import ReplicaCost
from libra.planner.history import TrajectorySizes, chance_of_longest, expected_longest
from libra.planner.problem import Problem
from libra.workloads.table import Floats, Ints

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
        self.each_s = cost.decode_per_seq_s + self.context_s * self.context_tokens
        # Of what is done side by side, a replica's part if half of the GPUs served. It decides how many experts of a
        # mixture a step reads, and whether the host keeps up; of a dense model on a good host nothing depends on it.
        self.part = 2.0 * cost.tp / problem.num_gpus
        self.at_once = min(problem.max_num_seqs, problem.max_concurrent_rollouts * self.part)

    def rates(self, company: _Company) -> tuple[float, ...]:
        """Fields of `ReplicaRates` after `tp`."""
        problem = self.problem
        steps_s = float(self.sizes.output_tokens.mean()) * self._base_s(self.at_once)
        slots = min(problem.max_num_seqs, self.cost.kv_capacity_tokens / self.context_tokens)
        load_s = problem.sync.load_s(self.cost.tp) / problem.sync_interval
        return self._work_s(), steps_s, *self._longest(company, steps_s), slots, load_s

    def loads(self, company: _Company) -> TrajectoryLoads:
        """See `trajectory_loads`."""
        sizes = self.sizes
        output = sizes.output_tokens.astype(np.float64)
        return TrajectoryLoads(
            life_s=self._life_s(company),
            work_s=self._work_s() * output / output.mean(),
            redo_s=self._prefill_s(self.context_tokens),
            slots=min(self.problem.max_num_seqs, self.cost.kv_capacity_tokens / self.context_tokens),
        )

    def _work_s(self) -> float:
        """A mean trajectory's tokens, its first prompt, and what tools return."""
        sizes = self.sizes
        prompt, turns = float(sizes.prompt_tokens.mean()), float(sizes.num_turns.mean())
        work_s = float(sizes.output_tokens.mean()) * self.each_s + self._prefill_s(prompt)
        if turns > 1.0:
            payload = (float(sizes.fresh_tokens.mean()) - prompt) / (turns - 1.0)
            work_s += (turns - 1.0) * self._prefill_s(payload)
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
        token_s = self._base_s(tokens / company.longest_tokens) + self.cost.decode_per_seq_s
        context_s = self.context_s * sizes.decode_context_tokens
        return sizes.output_tokens * (token_s + context_s) + sizes.waits_s

    def _base_s(self, num_seqs: float) -> float:
        """A decode step of so many sequences, without what each of them adds."""
        cost, batch = self.cost, max(1, round(num_seqs))
        gpu_s = cost.decode_fixed_s(batch) + self.context_s * batch * self.context_tokens
        return max(0.0, max(gpu_s, cost.decode_host_s(batch)) - batch * self.each_s)

    def _prefill_s(self, tokens: float) -> float:
        """What a step takes longer that prefills so many tokens as well."""
        cost, batch, fresh = self.cost, max(1, round(self.at_once)), max(1, round(tokens))
        decode_s = max(cost.decode_fixed_s(batch), cost.decode_host_s(batch))
        gpu_s = cost.prefill_gpu_s(batch, 0, fresh, fresh * self.context_tokens)
        # The host launches such a step kernel by kernel; ahead, if the engine lets it.
        host_s = cost.host_s(batch + fresh, batch + 1) - (decode_s if cost.async_scheduling else 0.0)
        return max(0.0, max(gpu_s, host_s) - decode_s)

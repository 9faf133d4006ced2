"""What trajectories cost on a replica of each TP size, whatever the plan. `libra.planner.step_model` has the law."""

from dataclasses import dataclass, field, replace
from typing import Final

import numpy as np

from libra.cost.serving.step_time import ReplicaCost
from libra.planner._contexts import Contexts, Tokens, contexts_of, recomputed_token_s
from libra.planner._pace import Pace, independent_draws, is_paced
from libra.planner.history import TrajectorySizes, chance_of_longest, expected_longest
from libra.planner.problem import Problem
from libra.planner.streaming import Arrivals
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
    return rates_of(degrees_of(problem, sizes), Flow.of(problem, sizes).company)


def degrees_of(problem: Problem, sizes: TrajectorySizes) -> list["Degree"]:
    """Return the replicas of each size whose cost is known, the smallest first."""
    return [Degree(cost, problem, sizes) for cost in sorted(problem.replicas, key=lambda cost: cost.tp)]


def rates_of(degrees: list["Degree"], company: "Company") -> ReplicaRates:
    """Return their rates in this company."""
    rows = [each.rates(company) for each in degrees]
    return ReplicaRates(np.array([each.cost.tp for each in degrees], dtype=np.int64), *np.array(rows).T)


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
    alone = replace(
        problem, counts_all_work=False
    )  # The caller plays the steps, and adds what they recompute.
    return Degree(problem.replica(tp), alone, sizes).loads(Company.of(alone, sizes))


@dataclass(frozen=True, slots=True, eq=False)
class Company:
    """Who else is there while a trajectory generates, if all trajectories of a cycle begin side by side.

    longest_tokens: output of the longest trajectory. overlap: by trajectory, the share of a cycle's work that others
    do while it generates, or before it may begin, [n]; no more than the limit on those under way lets them.
    queueing: for equal parts of those that begin together, how far they stand in the queue for a place, from 0
    (none) to 1 (its end), [parts, 1]. num_trajectories: whose work a cycle holds. num_draws: the independent
    trajectories that a batch amounts to. reloaded: what weight loads compute again, for each that starts.
    """

    longest_tokens: float
    overlap: Floats
    queueing: Floats
    num_trajectories: float
    num_draws: float
    reloaded: Tokens = field(default_factory=Tokens)

    @classmethod
    def of(
        cls, problem: Problem, sizes: TrajectorySizes, num_trajectories: float = 0.0, num_draws: float = 0.0
    ) -> "Company":
        """See the class. By default, a cycle holds what the work ahead lets start, and siblings are independent."""
        output, cycle = sizes.output_tokens.astype(np.float64), problem.cycle
        num_trajectories = num_trajectories or cycle.num_trajectories
        num_draws = num_draws or cycle.num_beginning
        rising = np.sort(output)
        shorter = np.searchsorted(rising, output)
        sums = np.concatenate([[0.0], np.cumsum(rising)])
        # E[min(another's output, its own)]
        beside = (sums[shorter] + (len(rising) - shorter) * output) / len(rising)
        longest_tokens = expected_longest(output, num_draws)
        if problem.counts_all_work:
            # Only its own batch begins beside a trajectory. The other batches keep the replicas evenly busy.
            own_batch = min(1.0, cycle.num_beginning / num_trajectories)
            beside = own_batch * beside + (1 - own_batch) * output.mean() * output / longest_tokens
        at_once = min(1.0, problem.max_concurrent_rollouts / num_trajectories)
        before = cycle.num_queued / num_trajectories
        overlap = np.minimum(np.minimum(beside, at_once * output) / output.mean() + before, 1.0)
        begun = 1.0 - cycle.num_queued / cycle.num_beginning
        parts = (np.arange(QUEUE_PARTS) + 0.5) / QUEUE_PARTS
        queueing = np.maximum(parts - begun, 0.0) / max(1.0 - begun, 1e-9)
        return cls(longest_tokens, overlap, queueing[:, None], num_trajectories, num_draws)


@dataclass(frozen=True, slots=True, eq=False)
class Flow:
    """How trajectories pass through rollout under any plan. num_started: for each step, discarded ones included."""

    pace: Pace | None
    company: Company
    num_started: float
    contexts: Contexts

    @classmethod
    def of(cls, problem: Problem, sizes: TrajectorySizes) -> "Flow":
        """Lives keep their proportions on other replicas, so those on one of a middle size stand for all."""
        company = Company.of(problem, sizes)
        if not (problem.counts_all_work or is_paced(problem)):
            return cls(None, company, problem.batch_size, Contexts())
        degrees = degrees_of(problem, sizes)
        life_s = degrees[len(degrees) // 2].shared_life_s(company)
        num_draws = independent_draws(problem, life_s, sizes)
        if is_paced(problem):
            pace = Pace(problem, life_s, sizes, num_draws)
            lives_in_steps, num_started = pace.lives_in_steps, problem.batch_size * pace.started
            # What other batches do while the longest trajectory waits for a tool does not delay it.
            chance = chance_of_longest(life_s, num_draws)
            generating = 1 - float(chance @ sizes.waits_s) / float(chance @ life_s)
            own = problem.cycle.num_beginning
            others = max(0.0, pace.batches_in_a_cycle * problem.batch_size - own)
            company = Company.of(problem, sizes, own + generating * others, num_draws)
        else:
            pace, num_started = None, problem.batch_size
            lives_in_steps = life_s * problem.cycle.num_steps / life_s.max()
            company = Company.of(problem, sizes, num_draws=num_draws)
        if not problem.counts_all_work:
            return cls(pace, company, num_started, Contexts())
        contexts = contexts_of(problem, sizes, lives_in_steps, num_started)
        company = replace(company, reloaded=contexts.reloaded)
        return cls(pace, company, num_started, contexts)


class Degree:
    """Replicas of one TP degree, and trajectories of these sizes."""

    def __init__(self, cost: ReplicaCost, problem: Problem, sizes: TrajectorySizes) -> None:
        self.cost = cost
        self.problem = problem
        self.sizes = sizes
        self.context_tokens = sizes.mean_context_tokens()
        is_fresh = problem.dispersed_kv == "multi_turn" and sizes.num_turns.max() == 1
        self.context_s = cost.decode_per_context_token_s * (1.0 if is_fresh else cost.dispersed_kv_factor)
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
        self.recomputed_token_s = recomputed_token_s(cost, problem, self.context_tokens)

    def rates(self, company: Company) -> tuple[float, ...]:
        """Fields of `ReplicaRates` after `tp`."""
        problem = self.problem
        steps_s = float(self.sizes.output_tokens.mean()) * self._base_s(self.at_once)
        slots = min(self.max_num_seqs, self.cost.kv_capacity_tokens / self.held_tokens)
        loads = problem.sync.config.mode != "none"
        load_s = problem.sync.load_s(self.cost.tp) / problem.sync_interval if loads else 0.0
        work_s = self._work_s() + self._reload_s(company)
        longest_s, overlap = self._longest(company, steps_s)
        marginal_s = self._marginal_s(company) * float(self.sizes.output_tokens.mean())
        return work_s, steps_s, longest_s, overlap * (1 + marginal_s / work_s), slots, load_s

    def eviction_s(self) -> float:
        """What a mean trajectory adds to a replica's time if each of its turns has its context evicted once."""
        return (
            float(self.sizes.num_turns @ self.sizes.decode_context_tokens)
            / len(self.sizes)
            * self.recomputed_token_s
        )

    def loads(self, company: Company) -> TrajectoryLoads:
        """See `trajectory_loads`."""
        sizes = self.sizes
        output = sizes.output_tokens.astype(np.float64)
        return TrajectoryLoads(
            life_s=self._life_s(company),
            work_s=self._work_s() * output / output.mean(),
            redo_s=self._prefill_s(self.context_tokens),
            slots=min(self.max_num_seqs, self.cost.kv_capacity_tokens / self.held_tokens),
        )

    def arrivals(self, company: Company) -> Arrivals:
        """When the groups of a batch complete, among the other trajectories of a cycle."""
        problem, life_s = self.problem, self.shared_life_s(company)
        return Arrivals.of(life_s, self.sizes.context_tokens, problem.group_size, problem.batch_size)

    def shared_life_s(self, company: Company) -> Floats:
        """Of each trajectory among the others of a cycle."""
        others_s = self._work_s() * company.num_trajectories * self.part
        return self._life_s(company) + company.overlap * others_s

    def queued_generation_s(self, company: Company) -> Floats:
        """How long each trajectory generates while most others wait for slots, and so leave the replicas room."""
        return self._life_s(company) - self.sizes.waits_s

    def _work_s(self) -> float:
        """A mean trajectory's tokens, its first prompt, and what tools return."""
        sizes = self.sizes
        prompt, turns = float(sizes.prompt_tokens.mean()), float(sizes.num_turns.mean())
        output = float(sizes.output_tokens.mean())
        # Turns begin as often as they end. Only the prompts of a batch that nothing holds back begin together.
        per_step = self.at_once * turns / output
        cycle = self.problem.cycle
        together = per_step if cycle.num_queued else max(per_step, self.at_once / cycle.num_steps)
        prompt_s = self._prefill_s(prompt, together)
        if (
            self.problem.counts_all_work
        ):  # Each replica, or each of its ranks, computes a group's prompt once.
            prompt_s *= min(
                1.0, self.cost.attention_ranks * max(1.0, 1 / self.part) / self.problem.group_size
            )
        work_s = output * self.each_s + prompt_s
        if turns > 1.0:
            payload = (float(sizes.fresh_tokens.mean()) - prompt) / (turns - 1.0)
            work_s += (turns - 1.0) * self._prefill_s(payload, per_step)
        return work_s

    def _reload_s(self, company: Company) -> float:
        """What weight loads add for each trajectory. They compute no more than the KV caches held."""
        most_tokens = (
            self.cost.kv_capacity_tokens / self.part / (self.problem.batch_size * self.problem.sync_interval)
        )
        share = min(1.0, self.part)
        tokens = (
            company.reloaded.on_replica(share, self.cost.attention_ranks, self.problem.group_size) / share
        )
        return min(float(tokens), most_tokens) * self.recomputed_token_s

    def _batch(self, company: Company) -> float:
        """The sequences that the replica of the longest trajectory decodes in a mean step."""
        num, mean_tokens = company.num_trajectories * self.part, float(self.sizes.output_tokens.mean())
        if not self.problem.counts_all_work:
            return num * mean_tokens / company.longest_tokens
        return round(1 + max(0.0, num - 1) * mean_tokens / company.longest_tokens)

    def _marginal_s(self, company: Company) -> float:
        """What one more sequence adds to the longest trajectory's steps beyond `each_s`, by experts and products."""
        if not self.problem.counts_all_work or self.cost.draft_steps:
            return 0.0
        batch = round(self._batch(company))
        cost = self.cost
        padding_s = cost.decode_per_seq_s * (cost.padded(batch + 1) - cost.padded(batch))
        return max(0.0, cost.decode_fixed_s(batch + 1) - cost.decode_fixed_s(batch) - padding_s)

    def _longest(self, company: Company, steps_s: float) -> tuple[float, float]:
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
        others_s = self._work_s() * company.num_trajectories * self.part
        chance = chance_of_longest(life_s + overlap * others_s, company.num_draws)
        return float(chance @ life_s), float(chance @ overlap)

    def _life_s(self, company: Company) -> Floats:
        """Of each trajectory on a replica that it has to itself."""
        sizes = self.sizes
        batch = self._batch(company)
        # What the others add counts as their work, since their number depends on the plan.
        token_s = self._base_s(batch) - (batch - 1) * self._marginal_s(company) + self.seq_s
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

"""What trajectories cost on a replica of one TP size, whatever the plan.

A decode step of b sequences takes  base + b * each  seconds, and gives each of them a token. So a trajectory of n
tokens has two prices:

    work      = n * each + its prefills     what it adds to the replica's time, and so to all others on it
    duration  = n * (base + each) + waits   how long it would take on a replica that it had to itself
"""

from dataclasses import dataclass

import numpy as np

from libra.cost.serving.step_time import ReplicaCost
from libra.planner._concurrent_load import ConcurrentLoad
from libra.planner._contexts import recomputed_token_s
from libra.planner.history import TrajectorySizes, chance_of_longest
from libra.planner.problem import Problem
from libra.planner.streaming import Arrivals
from libra.workloads.table import Floats


@dataclass(frozen=True, slots=True, eq=False)
class TrajectoryLoads:
    """What single trajectories ask of replicas of one TP size; seconds.

    life_s: the duration of each on a replica that it has to itself, [n]. work_s: what each adds to a replica's time,
    [n]. redo_s: what one adds that is cut off in the middle of a turn and goes on elsewhere, with the tokens that it
    has: its context is computed again. slots: sequences that a replica holds at once.
    """

    life_s: Floats
    work_s: Floats
    redo_s: float
    slots: float


class ReplicaModel:
    """Replicas of one TP size, and trajectories of these sizes.

    context_tokens: under a mean generated token. context_s: a decode step's time for each token of context. seq_s:
    for each sequence, without its context. each_s: both, for a mean sequence. part: a replica's share of all
    trajectories. at_once: the sequences that it decodes together.
    """

    def __init__(self, cost: ReplicaCost, problem: Problem, sizes: TrajectorySizes) -> None:
        self.cost = cost
        self.problem = problem
        self.sizes = sizes
        self.context_tokens = sizes.mean_context_tokens()
        is_fresh = problem.dispersed_kv == "multi_turn" and sizes.num_turns.max() == 1
        self.context_s = cost.decode_per_context_token_s * (1.0 if is_fresh else cost.dispersed_kv_factor)
        # No plan is known yet, so half of the GPUs are taken to serve. That decides how many experts of a mixture a
        # step reads, and whether the host keeps up. For a dense model on a good host, little depends on it.
        self.part = 2.0 * cost.tp / problem.num_gpus
        self.held_tokens = self.context_tokens + problem.model.state_tokens(cost.tp)
        self.max_num_seqs = problem.max_num_seqs * cost.attention_ranks
        self.at_once = min(self.max_num_seqs, problem.max_concurrent_rollouts * self.part)
        self.seq_s = cost.decode_per_seq_s
        if cost.draft_steps:
            # A step verifies 1 + drafted tokens of a sequence, and gives it 1 + accepted. Costs are by token given.
            batch = min(max(1, round(self.at_once)), len(cost.draft_steps) - 1)
            step = cost.draft_steps[batch]
            self.seq_s *= (1.0 + step.drafted_tokens / batch) / (1.0 + step.accepted)
            self.context_s = step.context_s / cost.crowding(batch) / (1.0 + step.accepted)
        self.each_s = self.seq_s + self.context_s * self.context_tokens
        self.recomputed_token_s = recomputed_token_s(cost, problem, self.context_tokens)

    def rates(self, company: ConcurrentLoad) -> tuple[float, ...]:
        """Return the fields of `ReplicaRates` after `tp`."""
        problem, mean_tokens = self.problem, float(self.sizes.output_tokens.mean())
        steps_s = mean_tokens * self._base_s(self.at_once)
        has_loads = problem.sync.config.mode != "none"
        load_s = problem.sync.load_s(self.cost.tp) / problem.sync_interval if has_loads else 0.0
        work_s = self._work_s() + self._reload_s(company)
        longest_s, overlap = self._longest(company, steps_s)
        # Another trajectory delays the longest by overlap * (work + marginal), of which the caller knows the work.
        marginal_s = self._marginal_s(company) * mean_tokens
        return work_s, steps_s, longest_s, overlap * (1 + marginal_s / work_s), self._batch_slots(), load_s

    def eviction_s(self) -> float:
        """Return a mean trajectory's further work if each of its turns has its context evicted once."""
        evicted_tokens = float(self.sizes.num_turns @ self.sizes.decode_context_tokens) / len(self.sizes)
        return evicted_tokens * self.recomputed_token_s

    def loads(self, company: ConcurrentLoad) -> TrajectoryLoads:
        """Return the prices of each trajectory."""
        output = self.sizes.output_tokens.astype(np.float64)
        return TrajectoryLoads(
            life_s=self._durations_s(company),
            work_s=self._work_s() * output / output.mean(),
            redo_s=self._prefill_s(self.context_tokens),
            slots=self._batch_slots(),
        )

    def arrivals(self, company: ConcurrentLoad) -> Arrivals:
        """Return when the groups of a batch complete, among the other trajectories of a cycle."""
        problem, durations_s = self.problem, self.shared_life_s(company)
        return Arrivals.of(durations_s, self.sizes.context_tokens, problem.group_size, problem.batch_size)

    def shared_life_s(self, company: ConcurrentLoad) -> Floats:
        """Return each trajectory's duration among the others: its own, and the part of their work that overlaps."""
        return self._durations_s(company) + company.overlap * self._others_s(company)

    def queued_generation_s(self, company: ConcurrentLoad) -> Floats:
        """Return how long each trajectory generates while most others wait for tools' slots, and so leave it room."""
        return self._durations_s(company) - self.sizes.waits_s

    def _batch_slots(self) -> float:
        """Return the sequences that the scheduler and the KV cache hold at once."""
        return min(self.max_num_seqs, self.cost.kv_capacity_tokens / self.held_tokens)

    def _others_s(self, company: ConcurrentLoad) -> float:
        """Return the work of a cycle on one replica."""
        return self._work_s() * company.num_trajectories * self.part

    def _work_s(self) -> float:
        """Return a mean trajectory's work: n * each + prefill(first prompt) + (turns - 1) * prefill(tool result)."""
        sizes, problem = self.sizes, self.problem
        prompt, turns = float(sizes.prompt_tokens.mean()), float(sizes.num_turns.mean())
        output = float(sizes.output_tokens.mean())
        # Turns begin as often as they end. Only the prompts of a batch that nothing holds back begin together.
        per_step = self.at_once * turns / output
        cycle = problem.cycle
        together = per_step if cycle.num_queued else max(per_step, self.at_once / cycle.num_steps)
        prompt_s = self._prefill_s(prompt, together)
        if problem.counts_all_work:
            # A group's prompt is computed once on each replica, or on each of its ranks, and else found in the cache.
            copies = self.cost.attention_ranks * max(1.0, 1 / self.part)
            prompt_s *= min(1.0, copies / problem.group_size)
        work_s = output * self.each_s + prompt_s
        if turns > 1.0:
            payload = (float(sizes.fresh_tokens.mean()) - prompt) / (turns - 1.0)
            work_s += (turns - 1.0) * self._prefill_s(payload, per_step)
        return work_s

    def _reload_s(self, company: ConcurrentLoad) -> float:
        """Return what weight loads add for each trajectory, by the contexts that they compute again."""
        problem, share = self.problem, min(1.0, self.part)
        tokens = company.reloaded.on_replica(share, self.cost.attention_ranks, problem.group_size) / share
        # A load loses at most all KV caches, once for each interval's trajectories.
        most_tokens = self.cost.kv_capacity_tokens / self.part / (problem.batch_size * problem.sync_interval)
        return min(float(tokens), most_tokens) * self.recomputed_token_s

    def _mean_batch(self, company: ConcurrentLoad) -> float:
        """Return the sequences that the replica of the longest trajectory decodes in a mean step.

        Each of the others is in  its tokens / the longest's tokens  of those steps.
        """
        num, mean_tokens = company.num_trajectories * self.part, float(self.sizes.output_tokens.mean())
        if not self.problem.counts_all_work:
            return num * mean_tokens / company.longest_tokens
        return round(1 + max(0.0, num - 1) * mean_tokens / company.longest_tokens)

    def _marginal_s(self, company: ConcurrentLoad) -> float:
        """Return what one more sequence adds to a step beyond `each_s`, by reading experts or by matrix products."""
        if not self.problem.counts_all_work or self.cost.draft_steps:
            return 0.0
        cost, batch = self.cost, round(self._mean_batch(company))
        padding_s = cost.decode_per_seq_s * (cost.padded(batch + 1) - cost.padded(batch))
        return max(0.0, cost.decode_fixed_s(batch + 1) - cost.decode_fixed_s(batch) - padding_s)

    def _longest(self, company: ConcurrentLoad, steps_s: float) -> tuple[float, float]:
        """Return the expected duration of a batch's longest trajectory on its own, and its overlap.

        Which one is the longest is decided under load. Alone on a fast replica it would be one that waits for tools,
        which others hardly delay; among others it is one that generates much.
        """
        sizes, cycle = self.sizes, self.problem.cycle
        durations_s, overlap = self._durations_s(company), company.overlap
        if cycle.num_queued:
            # The last in the queue waits for  queued / limit  rounds of a mean trajectory each.
            rounds = cycle.num_queued / self.problem.max_concurrent_rollouts
            queue_s = (steps_s + float(sizes.waits_s.mean())) * rounds * company.queueing
            durations_s, overlap = (durations_s + queue_s).ravel(), np.tile(overlap, len(queue_s))
        chance = chance_of_longest(durations_s + overlap * self._others_s(company), company.num_draws)
        return float(chance @ durations_s), float(chance @ overlap)

    def _durations_s(self, company: ConcurrentLoad) -> Floats:
        """Return n * (base + each) + waits for each trajectory, with its own context in `each`."""
        sizes, batch = self.sizes, self._mean_batch(company)
        # What the others add counts as their work, since their number depends on the plan.
        token_s = self._base_s(batch) - (batch - 1) * self._marginal_s(company) + self.seq_s
        # One attention rank reads the whole context, while `context_s` is for contexts that are spread over all.
        context_s = self.context_s * self.cost.attention_ranks * sizes.decode_context_tokens
        return sizes.output_tokens * (token_s + context_s) + sizes.waits_s

    def _base_s(self, num_seqs: float) -> float:
        """Return base = a decode step of b sequences - b * each."""
        cost, batch = self.cost, max(1, round(num_seqs))
        if cost.draft_steps:
            batch = min(batch, len(cost.draft_steps) - 1)
            token_s = cost.draft_steps[batch].token_s(batch * self.context_tokens)
            return max(0.0, token_s - batch * self.each_s)
        gpu_s = cost.decode_fixed_s(batch) + self.context_s * batch * self.context_tokens
        return max(0.0, max(gpu_s, cost.decode_host_s(batch)) - batch * self.each_s)

    def _prefill_s(self, tokens: float, num_prompts: float = 1.0) -> float:
        """Return a step that also prefills so many tokens, less a decode step. num_prompts: that begin together."""
        cost, batch, fresh = self.cost, max(1, round(self.at_once)), max(1, round(tokens))
        decode_s = max(cost.decode_fixed_s(batch), cost.decode_host_s(batch))
        gpu_s = cost.prefill_gpu_s(batch, 0, fresh, fresh * self.context_tokens)
        gpu_s += cost.crowded_prefill_s(max(1, round(num_prompts)), fresh, fresh * self.context_tokens)
        # The host launches such a step kernel by kernel. With asynchronous scheduling, it begins a step ahead.
        host_s = cost.host_s(batch + fresh, batch + 1) - (decode_s if cost.async_scheduling else 0.0)
        return max(0.0, max(gpu_s, host_s) - decode_s)

"""A plan-independent model of what trajectories cost on a replica of one TP size.

A decode step of b sequences takes `base + b * each` seconds, and gives each of them a token. A trajectory of
n tokens, which also waits for its environment, therefore has two costs:

    work      = n * each + its prefills     the time that it adds to the replica, delaying all others on it
    duration  = n * (base + each) + waits   the time that it would take alone on the replica

Under streaming training, part of a train step overlaps with rollout. Suppose that group j of a batch completes at
fraction `done[j]` of the rollout cycle, and groups j and later make up fraction `later[j]` of the training work.
The step then ends at the maximum of `done[j] * cycle + later[j] * train`. Without streaming, this is `cycle +
train`.
"""

from dataclasses import dataclass, field
from typing import Any, Final, Self

import numpy as np

from libra.core.averages import expectation
from libra.cost.serving.step_time import ReplicaCost
from libra.planner.history import (
    GOLDEN,
    Tokens,
    TrajectorySizes,
    chance_of_longest,
    expected_longest,
    recomputed_token_s,
)
from libra.planner.problem import Problem
from libra.workloads.table import Floats, Ints

_QUEUE_PARTS: Final = 8
"""The number of discrete positions used to model the queue of trajectories that wait to start."""

_NUM_BATCHES: Final = 64
_MAX_POINTS: Final = 16


@dataclass(frozen=True, slots=True, eq=False)
class ConcurrentLoad:
    """The work of other trajectories that competes with a trajectory while it generates.

    The model assumes that all trajectories of a cycle run concurrently. A cycle lasts from a weight sync
    until the trajectories that it allowed to start have been trained on.

    Attributes:
        longest_tokens: The expected output of the longest trajectory.
        overlap: For each trajectory, the fraction of a cycle's work that others do while it generates or
            waits to start, [n]. The concurrency limit bounds it.
        queueing: How far back each equal slice of a batch is in the queue to start, from 0 (not queued) to 1
            (last), [slices, 1].
        num_trajectories: The number of trajectories in a cycle.
        num_draws: A batch's effective sample size, given that lengths within a group are correlated.
        reloaded: The context tokens recomputed after weight loads, per started trajectory.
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
    ) -> "ConcurrentLoad":
        """Estimate the competing load for a planning problem and a sample of trajectory sizes.

        Args:
            num_trajectories: The concurrent trajectories. The default is all that the staleness limit admits.
            num_draws: The independent trajectories per batch. The default treats a group's samples as
                independent.
        """
        output, cycle = sizes.output_tokens.astype(np.float64), problem.cycle
        num_trajectories = num_trajectories or cycle.num_trajectories
        num_draws = num_draws or cycle.num_beginning
        longest_tokens = expected_longest(output, num_draws)
        # All sequences get one token a step. So while one generates n tokens, another of m generates min(n, m).
        beside = _mean_of_the_shorter(output)
        if problem.counts_all_work:
            # Only its own batch starts with it. The others generate at a constant rate, E[m] tokens each per
            # cycle.
            own_batch = min(1.0, cycle.num_beginning / num_trajectories)
            beside = own_batch * beside + (1 - own_batch) * output.mean() * output / longest_tokens
        # Under the concurrency limit, only this fraction of the cycle's trajectories gets a token per step.
        at_once = min(1.0, problem.max_concurrent_rollouts / num_trajectories)
        queued_share = cycle.num_queued / num_trajectories
        overlap = np.minimum(np.minimum(beside, at_once * output) / output.mean() + queued_share, 1.0)
        begun_share = 1.0 - cycle.num_queued / cycle.num_beginning
        positions = (np.arange(_QUEUE_PARTS) + 0.5) / _QUEUE_PARTS
        queueing = np.maximum(positions - begun_share, 0.0) / max(1.0 - begun_share, 1e-9)
        return cls(longest_tokens, overlap, queueing[:, None], num_trajectories, num_draws)


def _mean_of_the_shorter(values: Floats) -> Floats:
    """Return, for each value n, the mean of min(n, m) over all values m."""
    rising = np.sort(values)
    num_shorter = np.searchsorted(rising, values)
    sums = np.concatenate([[0.0], np.cumsum(rising)])
    return (sums[num_shorter] + (len(rising) - num_shorter) * values) / len(rising)


@dataclass(frozen=True, slots=True, eq=False)
class Arrivals:
    """A profile of when a batch's groups reach the trainer, for modelling streaming training.

    Attributes:
        done: When each group completes, as a fraction of the batch's rollout time, in ascending order.
        later: For each group, the fraction of the batch's training work in it and all later groups.
    """

    done: Floats
    later: Floats

    @classmethod
    def whole(cls) -> Self:
        """Return the profile of a batch that arrives all at once, as it does without streaming."""
        return cls(np.ones(1), np.ones(1))

    @classmethod
    def of(cls, duration_s: Floats, tokens: Ints, group_size: int, batch_size: int) -> Self:
        """Estimate when a batch's groups complete, averaged over batches sampled from past trajectories.

        The batches are drawn evenly from the given trajectories. Group membership is not recorded, so a
        group's trajectories are treated as independent. This overestimates its completion time.

        Args:
            duration_s: Each trajectory's latency.
            tokens: Each trajectory's length.
        """
        num_groups = max(1, batch_size // group_size)
        draws = np.arange(_NUM_BATCHES * num_groups * group_size, dtype=np.float64)
        rows = (draws * draws * GOLDEN % 1.0 * len(duration_s)).astype(np.int64)
        rows = rows.reshape(_NUM_BATCHES, num_groups, group_size)
        done_s, work = duration_s[rows].max(axis=2), tokens[rows].sum(axis=2)
        order = np.argsort(done_s, axis=1, kind="stable")
        done_s, work = (np.take_along_axis(each, order, axis=1).mean(axis=0) for each in (done_s, work))
        points = np.unique(np.linspace(0, num_groups - 1, _MAX_POINTS).round().astype(np.int64))
        return cls((done_s / done_s[-1])[points], (np.cumsum(work[::-1])[::-1] / work.sum())[points])

    def end_s(self, cycle_s: Any, train_s: Any) -> Any:
        """Return the time from the start of rollout to the end of the train step, for scalars or arrays."""
        ends_s = [done * cycle_s + later * train_s for done, later in zip(self.done, self.later, strict=True)]
        return np.maximum.reduce(np.broadcast_arrays(*ends_s))

    def longest_cycle_s(self, end_s: float, train_s: float) -> float:
        """Return the longest that a batch's rollout may take if training on it is to end by `end_s`.

        Both times count from the start of rollout.
        """
        return float(((end_s - self.later * train_s) / self.done).min())


@dataclass(frozen=True, slots=True, eq=False)
class TrajectoryLoads:
    """The modelled cost of individual trajectories on a replica of one TP size.

    Attributes:
        duration_s: Each trajectory's duration when alone on the replica, [n].
        work_s: The time that each trajectory adds to the replica's busy time, [n].
        redo_s: The time to recompute a context when an interrupted turn resumes elsewhere with its tokens.
        slots: The number of sequences that fit on the replica at once.
    """

    duration_s: Floats
    work_s: Floats
    redo_s: float
    slots: float


class ReplicaModel:
    """An analytic model of the time that a replica of one TP size needs for the given trajectories.

    Attributes:
        context_tokens: The mean context length per generated token.
        context_s: A decode step's time per context token.
        seq_s: A decode step's time per sequence, excluding its context.
        each_s: A decode step's time per mean sequence, including its context.
        part: The fraction of all trajectories that one replica serves.
        at_once: The replica's decode batch size.
    """

    def __init__(self, cost: ReplicaCost, problem: Problem, sizes: TrajectorySizes) -> None:
        self.cost = cost
        self.problem = problem
        self.sizes = sizes
        self.context_tokens = sizes.mean_context_tokens()
        is_fresh = problem.dispersed_kv == "multi_turn" and sizes.num_turns.max() == 1
        self.context_s = cost.decode_per_context_token_s * (1.0 if is_fresh else cost.dispersed_kv_factor)
        # No plan is known yet, so assume that half of the GPUs serve. This decides how many experts a MoE
        # step reads, and whether the host keeps up. It matters little for a dense model on a fast host.
        self.part = 2.0 * cost.tp / problem.num_gpus
        self.held_tokens = self.context_tokens + problem.model.state_tokens(cost.tp)
        self.max_num_seqs = problem.max_num_seqs * cost.attention_ranks
        self.at_once = min(self.max_num_seqs, problem.max_concurrent_rollouts * self.part)
        self.seq_s = cost.decode_per_seq_s
        if cost.draft_steps:
            # A step verifies 1 + drafted tokens per sequence and emits 1 + accepted. Costs are per emitted
            # token.
            batch = min(max(1, round(self.at_once)), len(cost.draft_steps) - 1)
            step = cost.draft_steps[batch]
            self.seq_s *= (1.0 + step.drafted_tokens / batch) / (1.0 + step.accepted)
            self.context_s = step.context_s / cost.crowding(batch) / (1.0 + step.accepted)
        self.each_s = self.seq_s + self.context_s * self.context_tokens
        self.recomputed_token_s = recomputed_token_s(cost, problem, self.context_tokens)

    def rates(self, company: ConcurrentLoad) -> tuple[float, ...]:
        """Return this TP size's rollout costs under competing load, in the order of `ReplicaRates` without `tp`."""
        problem, mean_tokens = self.problem, float(self.sizes.output_tokens.mean())
        steps_s = mean_tokens * self._base_s(self.at_once)
        has_loads = problem.sync.config.mode != "none"
        load_s = problem.sync.load_s(self.cost.tp) / problem.sync_interval if has_loads else 0.0
        work_s = self._work_s() + self._reload_s(company)
        longest_s, overlap = self._longest(company, steps_s)
        # Another trajectory delays the longest by overlap * (work + marginal). The caller multiplies by work.
        marginal_s = self._marginal_s(company) * mean_tokens
        return work_s, steps_s, longest_s, overlap * (1 + marginal_s / work_s), self._batch_slots(), load_s

    def eviction_s(self) -> float:
        """Return a mean trajectory's extra prefill time if its KV cache is evicted once in every turn."""
        evicted_tokens = float(self.sizes.num_turns @ self.sizes.decode_context_tokens) / len(self.sizes)
        return evicted_tokens * self.recomputed_token_s

    def loads(self, company: ConcurrentLoad) -> TrajectoryLoads:
        """Return each trajectory's duration when alone on the replica, and how much busy time it adds."""
        output = self.sizes.output_tokens.astype(np.float64)
        return TrajectoryLoads(
            duration_s=self._durations_s(company),
            work_s=self._work_s() * output / output.mean(),
            redo_s=self._prefill_s(self.context_tokens),
            slots=self._batch_slots(),
        )

    def arrivals(self, company: ConcurrentLoad) -> Arrivals:
        """Return when a batch's groups are predicted to complete, given the competing trajectories `company`."""
        problem, durations_s = self.problem, self.shared_duration_s(company)
        return Arrivals.of(durations_s, self.sizes.context_tokens, problem.group_size, problem.batch_size)

    def shared_duration_s(self, company: ConcurrentLoad) -> Floats:
        """Return each trajectory's duration when it competes with the concurrent trajectories, `company`.

        This is its duration alone, plus the work that the others do meanwhile.
        """
        return self._durations_s(company) + company.overlap * self._others_s(company)

    def queued_generation_s(self, company: ConcurrentLoad) -> Floats:
        """Return each trajectory's generation time, excluding environment waits, on a nearly idle replica.

        This applies if most trajectories are queued for tools, because they then leave the replica free.
        """
        return self._durations_s(company) - self.sizes.waits_s

    def _batch_slots(self) -> float:
        """Return how many sequences fit at once within the scheduler's limit and the KV cache."""
        return min(self.max_num_seqs, self.cost.kv_capacity_tokens / self.held_tokens)

    def _others_s(self, company: ConcurrentLoad) -> float:
        """Return the seconds of work that the concurrent trajectories, `company`, put on one replica."""
        return self._work_s() * company.num_trajectories * self.part

    def _work_s(self) -> float:
        """Return the decode and prefill time that a mean trajectory adds to the replica.

        This is output tokens * `each_s` + prefill(first prompt) + (turns - 1) * prefill(tool result).
        """
        sizes, problem = self.sizes, self.problem
        prompt, turns = float(sizes.prompt_tokens.mean()), float(sizes.num_turns.mean())
        output = float(sizes.output_tokens.mean())
        # Turns start at the rate at which they end. A batch's prompts start together only if none is queued.
        per_step = self.at_once * turns / output
        cycle = problem.cycle
        together = per_step if cycle.num_queued else max(per_step, self.at_once / cycle.num_steps)
        prompt_s = self._prefill_s(prompt, together)
        if problem.counts_all_work:
            # A group's prompt is prefilled once per replica or attention rank, and is then a cache hit.
            copies = self.cost.attention_ranks * max(1.0, 1 / self.part)
            prompt_s *= min(1.0, copies / problem.group_size)
        work_s = output * self.each_s + prompt_s
        if turns > 1.0:
            payload = (float(sizes.fresh_tokens.mean()) - prompt) / (turns - 1.0)
            work_s += (turns - 1.0) * self._prefill_s(payload, per_step)
        return work_s

    def _reload_s(self, company: ConcurrentLoad) -> float:
        """Return the prefill time per trajectory to rebuild the KV caches that weight loads clear."""
        problem, share = self.problem, min(1.0, self.part)
        tokens = company.reloaded.on_replica(share, self.cost.attention_ranks, problem.group_size) / share
        # A weight load discards at most the whole KV cache, once per sync interval.
        most_tokens = self.cost.kv_capacity_tokens / self.part / (problem.batch_size * problem.sync_interval)
        return min(float(tokens), most_tokens) * self.recomputed_token_s

    def _mean_batch(self, company: ConcurrentLoad) -> float:
        """Return the mean decode batch size on a replica while it serves the longest trajectory.

        A shorter trajectory counts by its length relative to the longest, since it leaves the batch earlier.
        """
        num, mean_tokens = company.num_trajectories * self.part, float(self.sizes.output_tokens.mean())
        if not self.problem.counts_all_work:
            return num * mean_tokens / company.longest_tokens
        return round(1 + max(0.0, num - 1) * mean_tokens / company.longest_tokens)

    def _marginal_s(self, company: ConcurrentLoad) -> float:
        """Return the extra time that one more sequence adds to a decode step, beyond the linear cost per sequence.

        It comes from reading more MoE experts, or from larger matmuls.
        """
        if not self.problem.counts_all_work or self.cost.draft_steps:
            return 0.0
        cost, batch = self.cost, round(self._mean_batch(company))
        padding_s = cost.decode_per_seq_s * (cost.padded(batch + 1) - cost.padded(batch))
        return max(0.0, cost.decode_fixed_s(batch + 1) - cost.decode_fixed_s(batch) - padding_s)

    def _longest(self, company: ConcurrentLoad, steps_s: float) -> tuple[float, float]:
        """Estimate how long a batch's longest trajectory takes alone, and how much other work delays it.

        Which trajectory is longest is decided under load. On an idle replica it would be one that mostly
        waits for tools. Others hardly delay such a trajectory, so under load the longest is one that
        generates many tokens.

        Returns:
            The expected duration alone, and the expected fraction of the others' work that overlaps with it.
        """
        sizes, cycle = self.sizes, self.problem.cycle
        durations_s, overlap = self._durations_s(company), company.overlap
        if cycle.num_queued:
            # The last in the queue waits for  queued / limit  rounds of a mean trajectory each.
            rounds = cycle.num_queued / self.problem.max_concurrent_rollouts
            queue_s = (steps_s + float(sizes.waits_s.mean())) * rounds * company.queueing
            durations_s, overlap = (durations_s + queue_s).ravel(), np.tile(overlap, len(queue_s))
        chance = chance_of_longest(durations_s + overlap * self._others_s(company), company.num_draws)
        return expectation(chance, durations_s), expectation(chance, overlap)

    def _durations_s(self, company: ConcurrentLoad) -> Floats:
        """Return each trajectory's decoding time plus environment waits, without delays from other sequences.

        Decoding uses the trajectory's own context length, not the mean over all trajectories.

        Args:
            company: The concurrent load. It only sets the batch size at which a decode step's fixed time is
                estimated.
        """
        sizes, batch = self.sizes, self._mean_batch(company)
        # The time that other sequences add counts as their work, since their number depends on the plan.
        token_s = self._base_s(batch) - (batch - 1) * self._marginal_s(company) + self.seq_s
        # One attention rank reads the whole context, whereas `context_s` assumes contexts spread over all
        # ranks.
        context_s = self.context_s * self.cost.attention_ranks * sizes.decode_context_tokens
        return sizes.output_tokens * (token_s + context_s) + sizes.waits_s

    def _base_s(self, num_seqs: float) -> float:
        """Return the fixed part of a decode step's time at batch size `num_seqs`, without the per-sequence costs."""
        cost, batch = self.cost, max(1, round(num_seqs))
        if cost.draft_steps:
            batch = min(batch, len(cost.draft_steps) - 1)
            token_s = cost.draft_steps[batch].token_s(batch * self.context_tokens)
            return max(0.0, token_s - batch * self.each_s)
        gpu_s = cost.decode_fixed_s(batch) + self.context_s * batch * self.context_tokens
        return max(0.0, max(gpu_s, cost.decode_host_s(batch)) - batch * self.each_s)

    def _prefill_s(self, tokens: float, num_prompts: float = 1.0) -> float:
        """Return the time that prefilling `tokens` adds to a decode step.

        Args:
            num_prompts: The number of prompts that start in the same step.
        """
        cost, batch, fresh = self.cost, max(1, round(self.at_once)), max(1, round(tokens))
        decode_s = max(cost.decode_fixed_s(batch), cost.decode_host_s(batch))
        gpu_s = cost.prefill_gpu_s(batch, 0, fresh, fresh * self.context_tokens)
        gpu_s += cost.crowded_prefill_s(max(1, round(num_prompts)), fresh, fresh * self.context_tokens)
        # The host launches a prefill step kernel by kernel. With asynchronous scheduling, it starts one step
        # ahead.
        host_s = cost.host_s(batch + fresh, batch + 1) - (decode_s if cost.async_scheduling else 0.0)
        return max(0.0, max(gpu_s, host_s) - decode_s)

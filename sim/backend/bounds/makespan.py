"""Lower bounds on a run's makespan (total duration), which no scheduling policy can beat.

They come from the longest trajectory, the total work divided by the capacity, and the train steps. They hold
for any run that finishes as many trajectories and makes the same train steps (`Done`). Such a run may choose
its trajectories, so the cheapest ones are counted, or all of them if all were finished. Trajectories that no
replica can serve are excluded, because they can only be dropped. Only `schedule_bound_s` uses the run's own
samples, batches and staleness bound.

A turn that resumes after a preemption or failure gets its next token from a prefill, which saves a decode
step. To keep the bounds valid, one decode is subtracted per resumption, at the highest per-token cost. The
bounds assume one token per sequence and step, so a run with speculative decoding has none.
"""

from collections.abc import Iterable, Sequence
from copy import copy
from dataclasses import dataclass
from inspect import isdatadescriptor
from math import nan
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from libra.record.summary.definitions import BOUNDS
from libra.workloads.table import Floats, Ints
from sim.backend.bounds.work import Amount, TokenTimes, Work, best_token_times, prefill_bases
from sim.backend.plan import ReplicaPlan
from sim.engine.clock import TICKS_PER_S
from sim.engine.cost import CostTable
from sim.engine.spec import EngineSpec

_ROUNDING: Final = 1.0 - 1e-8
"""A safety factor on the bounds. Its margin far exceeds the error from rounding times and cost tables to
ticks and from summing thousands of floats.
"""
_MAX_CUTS: Final = 24
"""The maximum number of cutoff times to try. The work that begins after each cutoff gives another bound."""
FACTORS: Final = (0.7, 0.9, 0.97, 1.03, 1.1, 1.4)
"""The multipliers tried on each replica pool's weight, in two rounds. Any weights give a valid bound."""


@dataclass(frozen=True, slots=True)
class Samples:
    """The trajectories that a run trained on or, without a trainer, finished.

    Attributes:
        batch: The index of the train step that consumed each trajectory, or 0 without a trainer.
        num_resumed: An upper bound on how often each trajectory's generation was interrupted and resumed.
        max_staleness: The run's staleness bound.
    """

    trajectory_id: Ints
    batch: Ints
    num_resumed: Ints
    max_staleness: int


@dataclass(frozen=True, slots=True)
class Needs:
    """Lower bounds on the rollout time of each trajectory.

    Attributes:
        alone_s: The trajectory's latency if nothing else is served.
        work_s: The trajectory's compute divided by the combined throughput of all replicas.
    """

    alone_s: Floats
    work_s: Floats

    def by_batch(self, batch: Ints, num_batches: int) -> tuple[list[float], list[float]]:
        """Return each batch's longest trajectory latency and its total work, both in seconds.

        Args:
            batch: Each trajectory's batch index.
        """
        longest_s = np.zeros(num_batches)
        np.maximum.at(longest_s, batch, self.alone_s)
        return longest_s.tolist(), np.bincount(batch, self.work_s, num_batches).tolist()


def earliest_end_s(
    samples: Samples, whole: Needs, after_first_token: Needs, steps: list[tuple[float, float]]
) -> float:
    """Return a lower bound on the time at which the last train step ends.

    Args:
        whole: The minimum time to generate each trajectory from start to end.
        after_first_token: The same, counting only the part after its first output token.
        steps: For each train step, its duration and that of the streamed gradient accumulation before it.
    """
    longest_s, work_s = whole.by_batch(samples.batch, len(steps))
    window_longest_s, window_work_s = after_first_token.by_batch(samples.batch, len(steps))
    version_s = [0.0]  # The earliest time at which each weight version can exist.
    all_work_s = window_end_s = 0.0
    for batch, (train_s, streamed_s) in enumerate(steps):
        opens_s = version_s[max(0, batch - samples.max_staleness)]
        all_work_s += work_s[batch]
        window_end_s = max(window_end_s, opens_s) + window_work_s[batch]
        generated_s = max(longest_s[batch], all_work_s, opens_s + window_longest_s[batch], window_end_s)
        version_s.append(max(generated_s, version_s[-1] + streamed_s) + train_s)
    return version_s[-1]


@dataclass(frozen=True, slots=True)
class Done:
    """The trajectories and train steps that a run completed.

    Attributes:
        num_finished: The number of finished trajectories.
        steps: The (trajectories consumed, seconds) of each train step, in order. Empty without a trainer.
        num_resumed: The number of times that a partly generated turn was resumed.
        streamed_s: The seconds of gradient accumulation before each step, or empty if there was none.
        samples: The trajectories that the run consumed, if known.
    """

    num_finished: int
    steps: Sequence[tuple[int, float]] = ()
    num_resumed: int = 0
    streamed_s: Sequence[float] = ()
    samples: Samples | None = None

    @property
    def num_consumed(self) -> int:
        """The number of trajectories trained on or, without a trainer, finished."""
        return sum(count for count, _ in self.steps) if self.steps else self.num_finished


@dataclass(frozen=True, slots=True)
class Pool:
    """A set of identical rollout replicas.

    Attributes:
        token_times: Per-token times whose sum over the workload is a lower bound on these replicas' busy time.
    """

    num_replicas: int
    cost: CostTable
    spec: EngineSpec
    token_times: TokenTimes


def most_at_once(
    present: Iterable[tuple[ReplicaPlan, Sequence[tuple[float, float]]]],
) -> list[ReplicaPlan]:
    """Return a list with each kind of replica repeated as often as its peak concurrent count during a run.

    This is an upper bound on the capacity of a run that changed its plan.

    Args:
        present: Each replica with its (start, stop) intervals in seconds. A crash does not end an interval.
    """
    by_kind: dict[tuple[int, int], list[tuple[ReplicaPlan, Sequence[tuple[float, float]]]]] = {}
    for plan, times in present:
        if times:
            by_kind.setdefault((id(plan.spec), id(plan.cost)), []).append((plan, times))
    found: list[ReplicaPlan] = []
    for same in by_kind.values():
        changes = sorted(
            [(at, step) for _, times in same for came, left in times for at, step in ((came, 1), (left, -1))]
        )
        most = int(np.cumsum([step for _, step in changes]).max())
        found += [plan for plan, _ in same[:most]]
    return found


def makespan_bounds(work: Work | None, plans: Sequence[ReplicaPlan], done: Done) -> dict[str, float]:
    """Return lower bounds on a run's total duration, in seconds, with NaN for any that cannot be computed.

    The keys are the metric names in `libra.record.summary.definitions.BOUNDS`.
    """
    count = done.num_consumed
    if work is None or count < 1 or any(plan.cost.speculates for plan in plans):
        return dict.fromkeys(BOUNDS, nan)
    served = work.servable(max(plan.spec.longest_request for plan in plans))
    if count > served.num_trajectories:  # The trainer reused samples, or the backends differ.
        return dict.fromkeys(BOUNDS, nan)
    pieces = Pieces(served, plans[0].spec)
    pools = pools_of(plans, pieces.amount)
    alone_s = np.sort(alone(served, pieces, pools))
    lost_alone_s = done.num_resumed * _max_token_s(served, pools)
    longest_s = max(0.0, float(alone_s[count - 1]) - lost_alone_s)
    weights, values, lost_s = _search_pool_weights(pieces, pools, count)
    own_s = _schedule_bound_s(served, pieces, pools, weights, lost_s, done) * _ROUNDING
    lost_s *= done.num_resumed
    # Include trajectories that can only be dropped, because they may prefill their group's prompt.
    first_s = float(work.begin_s.min())
    work_s = max(0.0, _work_bound_s(served, values, count, first_s) - lost_s)
    train_s = nan
    if done.steps:
        ends_s = first_s + float(served.last_tool_s.min()) - lost_s
        by_count_s = np.maximum(alone_s - lost_alone_s, np.cumsum(np.sort(values.sum(axis=0))) + ends_s)
        sizes, seconds = (np.array(column) for column in zip(*done.steps, strict=True))
        streamed_s = np.array(done.streamed_s or [0.0] * len(seconds))
        from_here_s = np.cumsum((seconds + streamed_s)[::-1])[::-1] - streamed_s
        train_s = max(0.0, float((by_count_s[np.cumsum(sizes) - 1] + from_here_s).max()))
    parts = [bound_s * _ROUNDING for bound_s in (longest_s, work_s, train_s)]
    cheapest_s = float(np.fmax.reduce(parts))
    return dict(zip(BOUNDS, [float(np.maximum(own_s, cheapest_s)), cheapest_s, *parts], strict=True))


def _schedule_bound_s(
    work: Work, pieces: "Pieces", pools: Sequence[Pool], weights: Floats, decode_s: float, done: Done
) -> float:
    """Return the makespan lower bound for the run's actual training batches, or NaN if they are unknown.

    Args:
        weights: For each replica pool, how much one second of a replica's work adds to the bound.
        decode_s: The most seconds that one decoded token adds to the bound.
    """
    samples = done.samples
    if samples is None:
        return nan
    rows = work.rows_of(samples.trajectory_id)
    lost_alone_s = samples.num_resumed * _max_token_s(work, pools)

    def needs(alone_s: Floats, work_s: Floats) -> Needs:
        lost_work_s = samples.num_resumed * decode_s
        return Needs(alone_s[rows] - lost_alone_s, np.maximum(work_s[rows] - lost_work_s, 0.0))

    is_first = np.diff(work.owner, prepend=-1) > 0
    alone_s = alone(work, pieces, pools)
    whole = needs(alone_s, pieces.values(pools, weights).sum(axis=0))
    # A first prompt may have been prefilled under older weights. Any prompt of a trajectory whose context is
    # shared may have been prefilled by other trajectories.
    later = copy(pieces)
    later.prefills = np.where(is_first | work.is_source[work.owner], 0.0, pieces.prefills)
    first_token_s = work.begin_s + _first_token_s(work, pieces, pools)[is_first]
    after_first_token = needs(alone_s - first_token_s, later.values(pools, weights)[0])
    streamed_s = done.streamed_s or [0.0] * len(done.steps)
    steps = [(train_s, part_s) for (_, train_s), part_s in zip(done.steps, streamed_s, strict=True)]
    return earliest_end_s(samples, whole, after_first_token, steps or [(0.0, 0.0)])


class Pieces:
    """The token ranges that a workload must decode and prefill, for bounding its engine time from below.

    Within a range, a token's cost is linear in its position. A turn with L output tokens has L - 1 decodes,
    at context lengths from prompt + 1 to prompt + L - 1. It prefills the part of its prompt that cannot be
    cached. Each trajectory is also charged a fraction of its group's shared prompt, which some member must
    prefill.
    """

    def __init__(self, work: Work, spec: EngineSpec) -> None:
        self.num_trajectories = work.num_trajectories
        self.owner = work.owner
        self.decodes = (work.output_tokens - 1).astype(np.float64)
        self.first_context = work.prompt_tokens + 1.0
        self.last_context = work.prompt_tokens + np.maximum(self.decodes, 1.0)
        self.shared = work.shared_tokens[work.owner].astype(np.float64)
        size = spec.block_size
        caching = spec.enable_prefix_caching
        cached = np.minimum(work.kept_tokens, work.prompt_tokens - 1) // size * size
        self.cached = cached.astype(np.float64) if caching else np.zeros(len(cached))
        self.prefills = work.prompt_tokens - self.cached
        # A prompt's last token is always computed, so only the blocks before its block are shared.
        group = np.maximum(work.group_tokens - 1, 0) // size * size * float(caching)
        self.group = group
        self.group_share = np.where(work.group_size > 0, 1.0 / np.maximum(work.group_size, 1), 0.0)
        mean_context = (self.first_context + self.last_context) / 2
        shares = group * self.group_share
        self.amount = Amount(
            decode=float(self.decodes.sum()),
            unshared=float((self.decodes * (mean_context - self.shared)).sum()),
            prefill=float(self.prefills.sum() + shares.sum()),
            context=float((self.decodes * mean_context).sum()),
            attention=float(
                (self.prefills * (self.cached + work.prompt_tokens) / 2).sum() + (shares * group / 2).sum()
            ),
        )
        self._prompt = work.prompt_tokens

    def values(self, pools: Sequence[Pool], weights: Floats) -> Floats:
        """Return a lower bound on each trajectory's cost if every token runs on its cheapest replica pool.

        As a minimum of linear functions, the cheapest pool's cost is concave in a token's position, so
        averaging it over the two ends of a token range never overestimates.

        Args:
            weights: The cost of one engine second on each pool.

        Returns:
            A [2, n] array. Row 0 is each trajectory's own cost, and row 1 its part of the group prompt's
                cost.
        """

        def decode_s(context: npt.NDArray[Any]) -> Floats:
            return _elementwise_min(
                weight
                * (
                    pool.token_times.per_decode_s
                    + pool.token_times.per_unshared_s * (context - self.shared)
                    + pool.token_times.per_context_s * context
                )
                for pool, weight in zip(pools, weights, strict=True)
            )

        def prefill_s(position: npt.NDArray[Any]) -> Floats:
            return _elementwise_min(
                weight
                * (pool.token_times.per_prefill_s + pool.token_times.per_attention_s * (position + 0.5))
                for pool, weight in zip(pools, weights, strict=True)
            )

        turns = self.decodes * (decode_s(self.first_context) + decode_s(self.last_context))
        turns += self.prefills * (prefill_s(self.cached) + prefill_s(self._prompt - 1.0))
        own = np.bincount(self.owner, turns, self.num_trajectories)
        ends = prefill_s(np.zeros(len(self.group))) + prefill_s(np.maximum(self.group - 1.0, 0.0))
        return np.stack([own, self.group * self.group_share * ends]) / 2


def _elementwise_min(columns: Iterable[Floats]) -> Floats:
    return np.minimum.reduce(list(columns))


_COST_FIELDS: Final = tuple(
    name for name, member in sorted(vars(CostTable).items()) if isdatadescriptor(member) and name[0] != "_"
)
"""The field names of `CostTable`, found through descriptors so that this also works when the class is compiled."""


def pools_of(plans: Sequence[ReplicaPlan], amount: Amount) -> list[Pool]:
    alike: dict[tuple[object, ...], list[ReplicaPlan]] = {}
    costs = {id(plan.cost): plan.cost for plan in plans}  # Most replicas share a cost table.
    tables = {key: tuple(repr(getattr(cost, name)) for name in _COST_FIELDS) for key, cost in costs.items()}
    for plan in plans:
        alike.setdefault((plan.spec, tables[id(plan.cost)]), []).append(plan)
    return [
        Pool(len(same), same[0].cost, same[0].spec, best_token_times(same[0].cost, same[0].spec, amount))
        for same in alike.values()
    ]


def _search_pool_weights(pieces: Pieces, pools: Sequence[Pool], count: int) -> tuple[Floats, Floats, float]:
    """Search for the weights of the replica pools that give the tightest lower bound on the makespan.

    A pool is a set of identical replicas, and its weight is the cost of one busy second on one of them. The
    weights satisfy sum(weight * replicas) = 1, so the whole cluster can do at most one unit of cost per
    second. The trajectories' total cost, with each token on its cheapest pool, is therefore a bound.

    Returns:
        The best weights found, the trajectories' costs under them, and the highest cost of a decoded token.
    """
    num = np.array([pool.num_replicas for pool in pools], dtype=np.float64)
    weights = np.array([1.0 / max(pool.token_times.work_s(pieces.amount), 1e-12) for pool in pools])
    weights /= (weights * num).sum()
    best = pieces.values(pools, weights)
    best_s = _sum_of_smallest(best.sum(axis=0), count)
    for _ in range(2 if len(pools) > 1 else 0):
        for i in range(len(pools)):
            for factor in FACTORS:
                tried = weights.copy()
                tried[i] *= factor
                tried /= (tried * num).sum()
                values = pieces.values(pools, tried)
                total_s = _sum_of_smallest(values.sum(axis=0), count)
                if total_s > best_s:
                    best, best_s, weights = values, total_s, tried
    longest = float(pieces.last_context.max())
    max_decode_s = max(
        weight
        * (
            pool.token_times.per_decode_s
            + (pool.token_times.per_unshared_s + pool.token_times.per_context_s) * longest
        )
        for pool, weight in zip(pools, weights, strict=True)
    )
    return weights, best, float(max_decode_s)


def _sum_of_smallest(values: Floats, count: int) -> float:
    return float(values.sum() if count == len(values) else np.partition(values, count - 1)[:count].sum())


def _work_bound_s(work: Work, values: Floats, count: int, first_s: float) -> float:
    """Return a makespan lower bound: the work of `count` trajectories divided by the rollout capacity.

    Late arrivals can tighten the bound. If only k trajectories begin before some time, `count - k` must run
    entirely after it. This is used only if no trajectory can compute another's context in advance.

    Args:
        values: Each trajectory's work divided by the capacity, as returned by `Pieces.values`.
        first_s: The earliest time at which any work can begin.
    """
    tail_s = float(work.last_tool_s.min())
    bounds = [first_s + _sum_of_smallest(values.sum(axis=0), count) + tail_s]
    if not work.is_source.any():
        order = np.argsort(work.begin_s, kind="stable")
        for cut in np.unique(np.linspace(0, count - 1, _MAX_CUTS).astype(np.int64)).tolist():
            later_s = _sum_of_smallest(values[0][order[cut:]], count - cut)
            bounds.append(float(work.begin_s[order[cut]]) + later_s + tail_s)
    return max(bounds)


def alone(work: Work, pieces: Pieces, pools: Sequence[Pool]) -> Floats:
    """Return each trajectory's earliest finish time, in seconds, if it had all replicas to itself.

    Times count from the start of the run. A turn waits for admission, prefills in as many steps as its prompt
    needs, and takes one step for each later token. Each term of a step's time is minimized over all replicas
    and batch sizes.
    """
    context_s = min(pool.token_times.per_context_s for pool in pools)
    mean_context = (pieces.first_context + pieces.last_context) / 2
    turns = _first_token_s(work, pieces, pools)
    turns += pieces.decodes * (_min_decode_step_s([pool.cost for pool in pools]) + context_s * mean_context)
    return work.begin_s + work.tool_s + np.bincount(work.owner, turns, work.num_trajectories)


def _first_token_s(work: Work, pieces: Pieces, pools: Sequence[Pool]) -> Floats:
    """Return a lower bound on each turn's time to first token, in seconds."""
    budget = max(pool.spec.max_num_batched_tokens for pool in pools)
    costs = [pool.cost for pool in pools]
    least_s = min(cost.least for cost in costs) / TICKS_PER_S
    base_s = min(float(prefill_bases(cost, np.ones(1, dtype=np.int64))[0]) for cost in costs)
    token_s = min(cost.prefill_token for cost in costs) / TICKS_PER_S
    attention_s = min(pool.token_times.per_attention_s for pool in pools)
    block = min(pool.spec.block_size for pool in pools)
    others = work.is_source[work.owner]
    cached = np.where(others, (work.prompt_tokens - 1) // block * block, pieces.cached)
    prefills = work.prompt_tokens - cached
    num_steps = np.ceil(prefills / budget)
    turns = np.maximum(num_steps * least_s, num_steps * base_s + token_s * prefills)
    turns += attention_s * prefills * (cached + work.prompt_tokens) / 2
    return turns + min(cost.admission for cost in costs) / TICKS_PER_S


def _min_decode_step_s(costs: Sequence[CostTable]) -> float:
    """Return the minimum seconds of an engine step that decodes a token, not counting KV cache reads.

    The step either only decodes or also contains the shortest possible prefill.
    """
    found: list[float] = []
    for cost in costs:
        beside = float(prefill_bases(cost, np.full(1, 2))[0]) + (cost.seq + cost.prefill_token) / TICKS_PER_S
        found += [min(cost.base[1:]) / TICKS_PER_S, max(cost.least / TICKS_PER_S, beside)]
    return min(found)


def _max_token_s(work: Work, pools: Sequence[Pool]) -> float:
    """Return a lower bound on the seconds to decode one token at the workload's longest context.

    This is the most that any decoded token adds to the finish times from `alone`.
    """
    context_s = min(pool.token_times.per_context_s for pool in pools)
    return _min_decode_step_s([pool.cost for pool in pools]) + context_s * float(work.longest_tokens.max())

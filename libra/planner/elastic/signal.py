"""How many replicas of the trainer to borrow from rollout: the published rule, and one that asks what pays.

The published rule looks at the ratio of train to rollout time, and then borrows everything that there is, or nothing,
or changes nothing. Ours asks a model how long steps would take with each number of borrowed replicas, and takes the
fewest of those that make them shortest, if that is worth a change.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

from libra.core.errors import UserError
from libra.planner.elastic.config import ElasticHybridConfig


@dataclass(frozen=True, slots=True)
class BorrowSignal:
    """At this train step, so many replicas of the trainer are to be on loan from rollout."""

    step: int
    num_replicas: int
    reason: str


@dataclass(frozen=True, slots=True)
class PoolSituation:
    """What the rules go by, in replicas of the trainer.

    num_lent: on loan, joining ones included. capacity: most that could be (`HybridPool.capacity`).
    train_s, rollout_s: predicted for a step. pressure: share of the rollout's queue, or of its slots, that is in use;
    the larger. num_planned: how many more the trainer would have under the planner's candidate.
    """

    step: int
    num_lent: int
    capacity: int
    train_s: float
    rollout_s: float
    pressure: float = 0.0
    num_planned: int = 0


def borrow_signal(
    config: ElasticHybridConfig,
    situation: PoolSituation,
    step_s: Callable[[int], float],
    change_s: Callable[[int], float],
) -> BorrowSignal:
    """By the rule that the configuration names; see `paying_signal` for the last two."""
    if config.elastic_hybrid_rule == "published":
        return published_signal(config, situation)
    return paying_signal(config, situation, step_s, change_s)


def published_signal(config: ElasticHybridConfig, situation: PoolSituation) -> BorrowSignal:
    """The rule of the public Libra artifact, for comparison."""
    ratio = situation.train_s / max(situation.rollout_s, 1e-6)
    reason = f"training takes {ratio:.2f} of rollout (predicted)"
    if situation.capacity <= 0:
        wanted, reason = 0, "no complete replica to lend"
    elif situation.pressure >= config.elastic_hybrid_max_rollout_pressure:
        wanted, reason = 0, f"rollout pressure is {situation.pressure:.2f}"
    elif situation.num_planned > 0:
        wanted, reason = min(situation.capacity, situation.num_planned), "the planner wants a larger trainer"
    elif ratio >= config.elastic_hybrid_borrow_train_rollout_ratio:
        wanted = situation.capacity
    elif ratio <= config.elastic_hybrid_release_train_rollout_ratio:
        wanted = 0
    else:
        wanted = situation.num_lent
    return BorrowSignal(situation.step, wanted, reason)


def paying_signal(
    config: ElasticHybridConfig,
    situation: PoolSituation,
    step_s: Callable[[int], float],
    change_s: Callable[[int], float],
) -> BorrowSignal:
    """As many as pay.

    step_s: predicted seconds of a step of the whole pipeline with so many borrowed replicas; infinite where that
    cannot be. change_s: what a change by so many costs, in seconds of all GPUs; it has to win more until the signal
    ends, and more than `elastic_hybrid_min_gain_ratio` of a step. So predictions that are off by at most a quarter of
    that ratio, up or down, change the number once and then never again.
    Raises UserError where a prediction is no time.
    """
    times_s = [step_s(num) for num in range(max(situation.capacity, situation.num_lent) + 1)]
    for num, time_s in enumerate(times_s):
        if math.isnan(time_s) or time_s <= 0:
            raise UserError(
                f"elastic pool: a step with {num} borrowed replicas is predicted to take {time_s} s"
            )
    now_s, best_s = times_s[situation.num_lent], min(times_s)
    best = times_s.index(best_s)
    gain = f"{best_s:.1f} s a step with {best} borrowed, {now_s:.1f} s with {situation.num_lent} (predicted)"
    ttl_steps = config.elastic_hybrid_signal_ttl_steps
    pays = best_s < now_s * (1 - config.elastic_hybrid_min_gain_ratio)
    if pays and (now_s - best_s) * ttl_steps > change_s(abs(best - situation.num_lent)):
        return BorrowSignal(situation.step, best, gain)
    return BorrowSignal(situation.step, situation.num_lent, f"no change: {gain}")

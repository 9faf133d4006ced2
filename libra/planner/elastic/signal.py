"""Two rules for how many data-parallel replicas the trainer should borrow from rollout.

The `published` rule uses the ratio of training time to rollout time to borrow everything, borrow nothing or
change nothing. The `paying` rule predicts the step time for each number of borrowed replicas, and takes the
smallest number that minimizes it, if the gain justifies the change.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

from libra.core.errors import UserError
from libra.planner.elastic.config import ElasticHybridConfig


@dataclass(frozen=True, slots=True)
class BorrowSignal:
    """A decision, made at a train step, on how many trainer replicas should run on borrowed rollout GPUs."""

    step: int
    num_replicas: int
    reason: str


@dataclass(frozen=True, slots=True)
class PoolSituation:
    """The inputs to the rules that decide how many rollout GPUs the trainer borrows.

    All counts are in data-parallel trainer replicas.

    Attributes:
        num_lent: The replicas on loan, including those still joining.
        capacity: The maximum that could be on loan (`HybridPool.capacity`).
        train_s, rollout_s: The predicted times per step.
        pressure: The rollout load: queued requests per engine sequence slot or, if higher, the fraction of
            the concurrency limit in use.
        num_planned: The additional replicas that the planner's candidate plan gives the trainer.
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
    """Decide how many trainer replicas to run on borrowed rollout GPUs, using the configured rule.

    Args:
        step_s: Predicts the step time for a number of borrowed replicas.
        change_s: Gives the cost, in seconds, of adding or removing a number of replicas.
    """
    if config.elastic_hybrid_rule == "published":
        return published_signal(config, situation)
    return paying_signal(config, situation, step_s, change_s)


def published_signal(config: ElasticHybridConfig, situation: PoolSituation) -> BorrowSignal:
    """Decide how many trainer replicas to borrow, by thresholds on the ratio of training to rollout time.

    This baseline is the rule in the code published with the Libra paper. High rollout load or a planned
    larger trainer overrides the ratio.
    """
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
    """Choose the number of borrowed trainer replicas that minimizes step time, if changing pays off.

    A change must recoup its cost within `elastic_hybrid_signal_ttl_steps` steps. It must also save more than
    `elastic_hybrid_min_gain_ratio` of a step. This margin prevents oscillation: prediction errors of up to a
    quarter of that ratio, in either direction, cause at most one change.

    Args:
        step_s: Predicts the end-to-end step time for a number of borrowed replicas, or infinity if
            infeasible.
        change_s: Gives the cost of adding or removing a number of replicas, in seconds of the whole cluster.

    Raises:
        UserError: If a predicted time is NaN or not positive.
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

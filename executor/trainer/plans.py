"""Advantages, loss weights and mini-batches under Libra's or TRL's convention. Does not import torch."""

from dataclasses import replace
from typing import Final

import numpy as np
from numpy.typing import NDArray

from executor.trainer.algorithms.advantages import estimate
from executor.trainer.batch import StepPlan, TrainBatch, begins_trajectory, mini_batches, plan_step
from libra.config.executor.trainer import GrpoConfig, TrainerConfig

_TRL_STD_FLOOR: Final = 1e-4


def plan_of(batch: TrainBatch, config: TrainerConfig) -> StepPlan:
    """Select the samples to train on and compute their advantages and token weights.

    Raises:
        UserError: If a sample is too long or a custom estimator fails.
    """
    grpo, is_trl = config.grpo, config.grpo.convention == "trl"
    plan = plan_step(
        batch,
        normalize_std=grpo.normalize_advantage_std,
        aggregation=grpo.loss_aggregation,
        max_length_tokens=config.max_seq_length_tokens,
        advantage="dr_grpo" if is_trl else grpo.advantage,  # For TRL, avoid calling a custom estimator twice.
    )
    if is_trl and batch.samples:
        plan = _as_in_trl(batch, grpo, plan.mean_reward)
    if grpo.fixed_length_tokens and plan.samples:
        weight = 1 / (grpo.fixed_length_tokens * (plan.divisor or plan.num_trajectories))
        plan = replace(plan, weights=np.full(len(plan.samples), weight))
    return plan


def parts_of(plan: StepPlan, config: GrpoConfig) -> list[StepPlan]:
    """Split a train step's samples into mini-batches, one per optimizer step."""
    if config.convention == "trl":
        parts = np.searchsorted(plan.cuts, [each.group_id for each in plan.samples], "right")
        whole = replace(plan, weights=plan.weights * (len(plan.cuts) + 1))
        return [_rows(whole, np.flatnonzero(parts == part)) for part in np.unique(parts)]
    found = mini_batches(plan, config.mini_batches)
    if fixed := config.fixed_length_tokens:
        return [replace(e, weights=np.full(len(e.samples), 1 / (fixed * e.num_trajectories))) for e in found]
    return found


def _rows(plan: StepPlan, rows: NDArray[np.intp]) -> StepPlan:
    samples = tuple(plan.samples[row] for row in rows)
    return replace(plan, samples=samples, advantages=plan.advantages[rows], weights=plan.weights[rows])


def _as_in_trl(batch: TrainBatch, config: GrpoConfig, mean_reward: float) -> StepPlan:
    """Compute advantages and token loss weights as TRL does.

    Samples that would give no gradient are dropped, but still count in the loss's denominator.
    """
    firsts = begins_trajectory(batch.samples)
    owners = np.cumsum(firsts) - 1
    rewards = np.array([each.reward for each in batch.samples], np.float64)[firsts]
    groups = np.array([each.group_id for each in batch.samples], np.int64)[firsts]
    lengths = np.array([each.num_loss_tokens for each in batch.samples], np.int64)
    generated = np.bincount(owners, lengths).astype(np.int64)
    advantages, skipped, num_empty = estimate(config.advantage, rewards, groups, generated, False)
    names, member, sizes = np.unique(groups, return_inverse=True, return_counts=True)
    if config.advantage == "grpo" and config.normalize_advantage_std:
        stds = np.sqrt(np.bincount(member, advantages**2) / np.maximum(1, sizes - 1))
        advantages = advantages / (stds[member] + _TRL_STD_FLOOR)
    by_token = config.loss_aggregation == "token_mean"
    divisor = max(1, int(lengths.sum())) if by_token else len(rewards)
    weights = 1 / (divisor * (np.ones(len(lengths)) if by_token else np.maximum(1, generated[owners])))
    cuts = tuple(int(part[0]) for part in np.array_split(names, min(config.mini_batches, len(names)))[1:])
    kept = (lengths > 0) & (~skipped[owners] | (config.kl_coef > 0))
    parts = np.searchsorted(cuts, groups[owners], "right")
    for part in np.setdiff1d(
        parts[lengths > 0], parts[kept]
    ):  # Keep one sample, so that this optimizer step runs with a zero gradient.
        kept[np.argmax((parts == part) & (lengths > 0))] = True
    plan = StepPlan(batch.samples, advantages[owners], weights, num_empty, mean_reward, divisor, cuts)
    return _rows(plan, np.flatnonzero(kept))

"""The GRPO loss and metrics of a micro-batch, computed from either backend's log-probs."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor

from executor.trainer.algorithms.losses import SequenceMean, bounded_exp, policy_loss
from executor.trainer.packing import Packed
from libra.config.executor.trainer import GrpoConfig


@dataclass(frozen=True, slots=True)
class Tokens:
    """The log-probs and entropies of a micro-batch's scored tokens, concatenated over trajectories.

    Entropies are in nats and have no gradient.
    """

    logprobs: Tensor
    entropies: Tensor


_NO_LOGPROB = -9999.0
"""The log-prob that vLLM reports in place of minus infinity."""
SUMS = (
    "loss",
    "kl",
    "entropy",
    "clipped",
    "logprob_diff",
    "num_tokens",
    "unusable",
    "replayed",
    "weight",
    "weight_squared",
    "capped",
)


def grpo_loss(
    logprobs: Tensor,
    rollout: Tensor,
    reference: Tensor | None,
    advantages: Tensor,
    weights: Tensor,
    config: GrpoConfig,
    before: Tensor | None = None,
    sequence_mean: SequenceMean = lambda values: values.mean().expand_as(values),
) -> tuple[Tensor, dict[str, Tensor]]:
    """Return the GRPO loss as a weighted sum over tokens, and the summed metrics.

    All tensors are flat. A token's loss is w * `policy_loss` + kl_coef * k3, where k3 estimates the KL
    divergence to the reference model. The importance weight w corrects for an engine that sampled with other
    weights. It applies only if `config` sets `recompute_logprobs` and `importance_cap`.

    Args:
        rollout: The engine's log-probs. Unusable values are replaced by the trainer's, making w 1.
        before: The trainer's log-probs from before the batch's first optimizer step, or None during that
            step.
        sequence_mean: A function that averages over each sequence. By default, all tokens are one sequence.
    """
    now = logprobs.detach()
    before = now if before is None else before
    usable = rollout.isfinite() & (rollout > _NO_LOGPROB)
    rollout = torch.where(usable, rollout, before)
    old = before if config.recompute_logprobs else rollout
    per_token, is_clipped = policy_loss(config, logprobs, old, advantages, sequence_mean)
    importance = bounded_exp(before - rollout)
    is_capped = torch.zeros_like(usable)
    if config.recompute_logprobs and config.importance_cap is not None:
        per_token = per_token * importance.clamp(max=config.importance_cap)
        is_capped = importance > config.importance_cap
    kl = torch.zeros_like(now)
    if reference is not None:
        gap = reference - logprobs
        kl = bounded_exp(gap) - gap - 1
        if config.kl_importance_weight:
            kl = kl * bounded_exp(logprobs - old)
        per_token = per_token + config.kl_coef * kl
    loss = (weights * per_token).sum()
    counts = (weights > 0).float()
    difference = (before - rollout).abs() * counts
    return loss, {
        "loss": loss.detach().clone(),  # Megatron's schedule divides `loss` in place.
        "kl": (weights * kl.detach()).sum(),
        "clipped": (is_clipped.float() * counts).sum(),
        "logprob_diff": difference.sum(),
        "logprob_diff_max": difference.max() if difference.numel() else difference.sum(),
        "num_tokens": counts.sum(),
        "unusable": (counts * ~usable).sum(),
        "weight": (counts * importance).sum(),
        "weight_squared": (counts * importance.square()).sum(),
        "capped": (counts * is_capped).sum(),
    }


def _sequence_mean(batch: Packed, cp_group: Any, values: Tensor) -> Tensor:
    """Replace each token's value with the mean over its sequence, across `cp_group` if given."""
    sequences, counted = on_device(batch.sequences), torch.stack([values, torch.ones_like(values)], 1)
    sums = counted.new_zeros(batch.num_sequences, 2).index_add(0, sequences, counted)
    if cp_group is not None and cp_group.size() > 1:
        sums = _SumOverRanks.apply(sums, cp_group)
    assert isinstance(sums, Tensor)
    return (sums[:, 0] / sums[:, 1].clamp(min=1)).index_select(0, sequences)


class _SumOverRanks(torch.autograd.Function):
    """A differentiable all-reduce.

    Every rank's loss depends on the sum, so the gradients are summed too.
    """

    @staticmethod
    def forward(ctx: Any, values: Tensor, group: Any) -> Tensor:
        ctx.group, values = group, values.clone(memory_format=torch.contiguous_format)
        dist.all_reduce(values, group=group)
        return values

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return _SumOverRanks.forward(ctx, gradients[0], ctx.group), None


def micro_batch_loss(
    batch: Packed,
    tokens: Tokens,
    reference: Tensor | None,
    before: Tensor | None,
    config: GrpoConfig,
    cp_group: Any = None,
) -> tuple[Tensor, dict[str, Tensor]]:
    """Return a micro-batch's loss and summed metrics (`SUMS`). See `grpo_loss` for the arguments."""
    rollout, advantages, weights = map(on_device, (batch.rollout_logprobs, batch.advantages, batch.weights))
    mean = partial(_sequence_mean, batch, cp_group)
    loss, sums = grpo_loss(tokens.logprobs, rollout, reference, advantages, weights, config, before, mean)
    sums["entropy"] = (tokens.entropies * (weights > 0)).sum()
    sums["replayed"] = loss.new_zeros((), dtype=torch.int64)
    return loss, sums


def total_sums(found: Sequence[dict[str, Tensor]]) -> dict[str, Tensor]:
    """Combine the metrics of several micro-batches."""
    result = {name: torch.stack([sums[name] for sums in found]).sum() for name in SUMS}
    result["logprob_diff_max"] = torch.stack([sums["logprob_diff_max"] for sums in found]).max()
    return result


def restricted(logits: Tensor, allowed_token_ids: tuple[int, ...], shard: int = 0) -> Tensor:
    """Mask the logits so that only `allowed_token_ids` have nonzero probability.

    The mask value is finite, so that entropies and padding stay finite.

    Args:
        shard: The index of the vocabulary shard that `logits` covers. All shards must have the same size.
    """
    size = logits.shape[-1]
    ids = torch.arange(size, device=logits.device) + size * shard
    return logits.masked_fill(~torch.isin(ids, ids.new_tensor(allowed_token_ids)), -1e9)


def on_device(array: NDArray[Any]) -> Tensor:
    """Copy an array to this rank's GPU, if any, without blocking the host."""
    tensor = torch.from_numpy(array)
    # A copy from pinned memory does not make the host wait for earlier kernels.
    return tensor.pin_memory().cuda(non_blocking=True) if torch.cuda.is_available() else tensor

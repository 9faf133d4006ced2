"""Megatron forward and backward passes for GRPO, with vocabulary-parallel token log-probs.

Any number of `accumulate_pass` calls followed by one `reduce_gradients` gives the whole batch's gradient,
however it was split. Logits are computed only for scored tokens and stored at most once, in the model's dtype.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from megatron.core import parallel_state
from megatron.core.distributed import finalize_model_grads
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.tensor_parallel import checkpoint, gather_from_sequence_parallel_region
from numpy.typing import NDArray
from torch import Tensor

from executor.trainer.batch import RAW, Softmax
from executor.trainer.common.kernels import VocabLogprobs
from executor.trainer.common.loss import (
    Tokens,
    micro_batch_loss,
    on_device,
    restricted,
    total_sums,
)
from executor.trainer.mcore.attention import Sequences
from executor.trainer.mcore.model import HiddenStateGPT, unwrapped
from executor.trainer.packing import Packed
from libra.config.executor.trainer import GrpoConfig


def _score(gpt: HiddenStateGPT, rows: Tensor, targets: Tensor, softmax: Softmax) -> Tokens:
    """Return the log-probs and entropies of `targets`, given hidden states.

    Above `gpt.logits_chunk_tokens` rows, logits are chunked and recomputed in the backward pass.
    """

    def score(rows: Tensor, targets: Tensor) -> Any:
        logits, group = gpt.logits(rows), parallel_state.get_tensor_model_parallel_group()
        if softmax.allowed_token_ids:
            logits = restricted(
                logits, softmax.allowed_token_ids, parallel_state.get_tensor_model_parallel_rank()
            )
        return VocabLogprobs.apply(logits, targets, group, softmax.temperature)

    # The backward pass must still run, because other ranks wait for this one in its collectives.
    if not len(rows):
        return Tokens(rows.sum(-1), rows.detach().sum(-1))
    size = gpt.logits_chunk_tokens or len(rows)
    drop = rows.requires_grad and len(rows) > size
    scored: list[Any] = [
        checkpoint(score, False, *chunk) if drop else score(*chunk)
        for chunk in zip(rows.split(size), targets.split(size), strict=True)
    ]
    logprobs, entropies = (torch.cat(parts) for parts in zip(*scored, strict=True))
    return Tokens(logprobs, entropies.detach())


def reduce_gradients(model: Any) -> None:
    """Sum the accumulated gradients across ranks, so that each rank has its shard's full gradient.

    Call this once per optimizer step. Megatron's `finalize_model_grads_func` stays unset, or its schedule would
    reduce the gradients after every pass.
    """
    finalize_model_grads([model])


def accumulate_pass(
    model: Any,
    micro_batches: Sequence[Packed],
    references: Sequence[Tensor] | None,
    config: GrpoConfig,
    dp_size: int,
    softmax: Softmax = RAW,
    before: Sequence[Tensor] | None = None,
) -> dict[str, Tensor]:
    """Run forward and backward on this rank's micro-batches, adding unreduced gradients to `main_grad`.

    Args:
        references: The reference model's log-probs, from `logprob_pass`.
        dp_size: The number of ranks that will reduce the gradients.
        before: The policy's log-probs before the update (see `grpo_loss`).

    Returns:
        This rank's metric sums, or {} if it computes no logits.
    """
    scale = len(micro_batches) * dp_size  # Undo Megatron's averaging over micro-batches and DP ranks.
    cp_group = parallel_state.get_context_parallel_group()

    def loss_of(batch: Packed, index: int, tokens: Tokens, replayed: Tensor | None) -> Any:
        reference, earlier = (None if each is None else each[index] for each in (references, before))
        loss, sums = micro_batch_loss(batch, tokens, reference, earlier, config, cp_group)
        if replayed is not None:
            sums["replayed"] = (replayed >= 0).flatten(1).all(1).sum()
        return loss * scale, sums

    found = _run(model, micro_batches, loss_of, softmax, forward_only=False)
    return total_sums(found) if found else {}


@torch.no_grad()
def logprob_pass(model: Any, micro_batches: Sequence[Packed], *, softmax: Softmax = RAW) -> list[Tensor]:
    """Return one tensor of token log-probs per micro-batch, without gradients.

    Only the last pipeline stage computes logits. Other ranks return [].
    """
    return _run(
        model, micro_batches, lambda batch, index, tokens, _: tokens.logprobs, softmax, forward_only=True
    )


def _run(
    model: Any,
    micro_batches: Sequence[Packed],
    finish: Callable[[Packed, int, Tokens, Tensor | None], Any],
    softmax: Softmax,
    *,
    forward_only: bool,
) -> list[Any]:
    """Run Megatron's pipeline schedule over the micro-batches.

    The last stage passes each micro-batch's log-probs to the callback `finish` and returns the results.
    """
    gpt = unwrapped(model)

    def scored(
        batch: Packed, index: int, routes: Tensor | None, hidden: Tensor, non_loss_data: bool = False
    ) -> Any:
        if gpt.config.sequence_parallel:
            hidden = gather_from_sequence_parallel_region(hidden, tensor_parallel_output_grad=False)
        rows = hidden.squeeze(1).index_select(0, on_device(batch.rows))
        return finish(batch, index, _score(gpt, rows, on_device(batch.targets), softmax), routes)

    def forward_step(batches: Any, part: Any) -> tuple[Tensor, Callable[..., Any]]:
        index, batch = next(batches)
        routes = own_routes = None if batch.routed_experts is None else _routes(batch.routed_experts)
        if routes is not None and gpt.config.sequence_parallel:
            shards = routes.chunk(gpt.config.tensor_model_parallel_size)
            own_routes = shards[parallel_state.get_tensor_model_parallel_rank()]
        sequences = sequences_of(batch, own_routes)
        output = part(
            on_device(batch.tokens)[None], sequences.positions[None], None, packed_seq_params=sequences
        )
        return output, partial(scored, batch, index, routes)

    return get_forward_backward_func()(
        forward_step_func=forward_step,
        data_iterator=iter(enumerate(micro_batches)),
        model=model,
        num_microbatches=len(micro_batches),
        seq_length=0,  # The pipeline stages exchange each micro-batch's length.
        micro_batch_size=1,
        forward_only=forward_only,
        collect_non_loss_data=forward_only,
    )


def sequences_of(batch: Packed, routed_experts: Tensor | None = None) -> Sequences:
    """Build a micro-batch's packed-sequence metadata for the layers, on the device."""
    return Sequences(
        positions=on_device(batch.positions),
        query_lengths=batch.query_lengths,
        key_lengths=batch.key_lengths,
        key_index=None if batch.key_index is None else on_device(batch.key_index),
        routed_experts=routed_experts,
        runs=batch.runs,
        order=None if batch.order is None else on_device(batch.order),
    )


def _routes(routed_experts: NDArray[Any]) -> Tensor:
    """Move recorded MoE routing to the device.

    Megatron needs k distinct experts per token, so a choice with repeated or negative IDs becomes -1 (not
    replayed).
    """
    routes = on_device(routed_experts)
    unusable = routes < 0
    for shift in range(1, routes.shape[-1] // 2 + 1):
        unusable |= routes == routes.roll(shift, -1)
    return routes.masked_fill(unusable.any(-1, keepdim=True), -1)

"""Megatron's passes over micro-batches, and token log-probs over a tensor-parallel vocabulary.

After any number of `accumulate_pass` and one `reduce_gradients`, the gradients are those of one loss over the whole
batch, however it was split. Logits are computed only for trained tokens and exist once, in the model's dtype.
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

from executor.trainer._common.kernels import VocabLogprobs
from executor.trainer._common.loss import SUMS as SUMS  # released under this module
from executor.trainer._common.loss import Tokens, micro_batch_loss, on_device, restricted, total_sums
from executor.trainer._common.loss import grpo_loss as grpo_loss
from executor.trainer._megatron.attention import Sequences
from executor.trainer._megatron.model import HiddenStateGPT, Place, unwrapped
from executor.trainer.batch import RAW, MicroBatch, Softmax
from executor.trainer.packing import Packed, Packer
from executor.trainer.spec import GrpoConfig


def token_logprobs(
    gpt: HiddenStateGPT,
    hidden: Tensor,
    tokens: Tensor,
    mask: Tensor,
    *,
    with_entropy: bool = False,
    softmax: Softmax = RAW,
) -> Tokens:
    """Of `tokens` [b, s] where `mask` is True, from hidden states [s, b, h] one position earlier."""
    chosen = mask[:, 1:]
    found = _score(gpt, hidden.transpose(0, 1)[:, :-1][chosen], tokens[:, 1:][chosen], softmax)
    return found if with_entropy else Tokens(found.logprobs, None)


def _score(gpt: HiddenStateGPT, rows: Tensor, targets: Tensor, softmax: Softmax) -> Tokens:
    """Beyond `gpt.logits_chunk_tokens` rows, each chunk's logits are made again in the backward pass."""

    def score(rows: Tensor, targets: Tensor) -> Any:
        logits, group = gpt.logits(rows), parallel_state.get_tensor_model_parallel_group()
        if softmax.allowed_token_ids:
            logits = restricted(
                logits, softmax.allowed_token_ids, parallel_state.get_tensor_model_parallel_rank()
            )
        return VocabLogprobs.apply(logits, targets, group, softmax.temperature)

    if not len(rows):  # the backward pass must still run, since other ranks wait for this one in it
        return Tokens(rows.sum(-1), rows.detach().sum(-1))
    size = gpt.logits_chunk_tokens or len(rows)
    drop = rows.requires_grad and len(rows) > size
    scored: list[Any] = [
        checkpoint(score, False, *chunk) if drop else score(*chunk)
        for chunk in zip(rows.split(size), targets.split(size), strict=True)
    ]
    logprobs, entropies = (torch.cat(parts) for parts in zip(*scored, strict=True))
    return Tokens(logprobs, entropies.detach())


def train_pass(
    model: Any,
    micro_batches: Sequence[Packed | MicroBatch],
    references: Sequence[Tensor] | None,
    config: GrpoConfig,
    place: Place,
    softmax: Softmax = RAW,
    before: Sequence[Tensor] | None = None,
) -> dict[str, Tensor]:
    """`accumulate_pass` and `reduce_gradients` in one."""
    sums = accumulate_pass(model, micro_batches, references, config, place.dp_size, softmax, before)
    reduce_gradients(model)
    return sums


def reduce_gradients(model: Any) -> None:
    """Sum what all ranks have accumulated, once per optimizer step; each rank then has its shard's whole gradient."""
    finalize_model_grads([model])


def accumulate_pass(
    model: Any,
    micro_batches: Sequence[Packed | MicroBatch],
    references: Sequence[Tensor] | None,
    config: GrpoConfig,
    dp_size: int,
    softmax: Softmax = RAW,
    before: Sequence[Tensor] | None = None,
) -> dict[str, Tensor]:
    """Forward and backward over this rank's micro-batches, added to its `main_grad` and not yet reduced.

    dp_size: of the ranks that will reduce them.
    references, before: what `logprob_pass` gave for them; see `grpo_loss`. Returns this rank's sums of figures, empty
    where no logits are computed.
    """
    scale = len(micro_batches) * dp_size  # undoes the means that Megatron takes over both
    cp_group = parallel_state.get_context_parallel_group()

    def loss_of(batch: Packed, index: int, tokens: Tokens, replayed: Tensor | None) -> Any:
        reference, earlier = (None if each is None else each[index] for each in (references, before))
        loss, sums = micro_batch_loss(batch, tokens, reference, earlier, config, cp_group)
        if replayed is not None:
            sums["replayed"] = (replayed >= 0).flatten(1).all(1).sum()
        return loss * scale, sums

    unwrapped(model).config.finalize_model_grads_func = None  # the schedule would reduce at its end
    found = _run(model, _packed(micro_batches), loss_of, softmax, forward_only=False)
    return total_sums(found) if found else {}


@torch.no_grad()
def logprob_pass(
    model: Any, micro_batches: Sequence[Packed | MicroBatch], *, whole: bool = False, softmax: Softmax = RAW
) -> list[Tensor]:
    """Log-probs of each micro-batch's scored tokens, flat, without gradients; [] where no logits are computed.

    whole: of a padded micro-batch, every token after the first, padding included.
    """
    batches = _packed(micro_batches, whole)
    return _run(model, batches, lambda batch, index, tokens, _: tokens.logprobs, softmax, forward_only=True)


def _packed(micro_batches: Sequence[Packed | MicroBatch], whole: bool = False) -> list[Packed]:
    packer = Packer(
        budget_tokens=0,
        cp_size=parallel_state.get_context_parallel_world_size(),
        sequence_shards=parallel_state.get_tensor_model_parallel_world_size(),
    )
    cp_rank = parallel_state.get_context_parallel_rank()
    return [
        each if isinstance(each, Packed) else packer.repack(each, cp_rank, whole=whole)
        for each in micro_batches
    ]


def _run(
    model: Any,
    micro_batches: Sequence[Packed],
    finish: Callable[[Packed, int, Tokens, Tensor | None], Any],
    softmax: Softmax,
    *,
    forward_only: bool,
) -> list[Any]:
    """Megatron's schedule over the micro-batches; what `finish` made of each, on the last pipeline stage."""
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
        seq_length=0,  # stages tell each other the length of each micro-batch
        micro_batch_size=1,
        forward_only=forward_only,
        collect_non_loss_data=forward_only,
    )


def sequences_of(batch: Packed, routed_experts: Tensor | None = None) -> Sequences:
    """Return what the layers need to know of a micro-batch, on the device."""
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
    """Move routes to the device. The dispatcher needs k different experts, so any other choice becomes -1."""
    routes = on_device(routed_experts)
    unusable = routes < 0
    for shift in range(1, routes.shape[-1] // 2 + 1):
        unusable |= routes == routes.roll(shift, -1)
    return routes.masked_fill(unusable.any(-1, keepdim=True), -1)

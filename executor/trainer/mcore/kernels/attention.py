"""Causal attention over packed sequences that reads shared prompts' keys without copying them.

The backward pass needs only the inputs, the output and each row's log-sum-exp.
"""

from typing import Any, Final

import torch
from torch import Tensor

from executor.trainer.mcore.attention import CUDNN_FROM_TOKENS, Sequences
from executor.trainer.mcore.kernels import long_runs
from executor.trainer.mcore.kernels.attention_tiles import key_tiles_kernel, query_tiles_kernel
from executor.trainer.mcore.kernels.schedule import KEY_TILE, OUTPUT_TILE, QUERY_TILE, Schedule, Tile

_HOPPER_LONG_TOKENS: Final = 6144
"""The sequence length at which Hopper GPUs switch from Triton to cuDNN. On an H200, Triton reaches 380
TFLOP/s on ragged sequences of up to 4,556 keys. cuDNN reaches 434 at 4,096 keys and 523 at 8,192, excluding
padding costs.
"""


def attention(query: Tensor, key: Tensor, value: Tensor, sequences: Sequences, scale: float | None) -> Any:
    """Compute causal attention over packed, unsplit sequences that may share prompts.

    The query and output are [n, heads, d], and key and value are [n, KV heads, d].
    """
    if sequences.schedule is None:
        is_hopper = torch.cuda.get_device_capability()[0] == 9
        long_tokens = _HOPPER_LONG_TOKENS if is_hopper else CUDNN_FROM_TOKENS
        sequences.schedule = Schedule(sequences.runs, query.shape, key.shape[1], long_tokens)
    inputs = (each.contiguous() for each in (query, key, value))
    return _Attention.apply(*inputs, sequences.schedule, scale or query.shape[2] ** -0.5)


class _Attention(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, query: Tensor, key: Tensor, value: Tensor, schedule: Schedule, scale: float
    ) -> Tensor:
        output = torch.empty_like(query)
        log_sums = query.new_empty(query.shape[:2].numel(), dtype=torch.float32)
        if schedule.short:
            tensors = (query, key, value, output, None, None, log_sums, None)
            _launch(query_tiles_kernel, OUTPUT_TILE, tensors, schedule.query_work, scale, backward=False)
        ctx.states = [long_runs.forward(run, query, key, value, output, scale) for run in schedule.long]
        ctx.schedule, ctx.scale = schedule, scale
        ctx.save_for_backward(query, key, value, output, log_sums)
        return output

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        query, key, value, output, log_sums = ctx.saved_tensors
        schedule, scale, d_output = ctx.schedule, ctx.scale, gradients[0].contiguous()
        d_query = torch.empty_like(query)
        d_both = key.new_zeros(2, schedule.key_rows, *key.shape[1:])
        d_key, d_value = d_both
        if schedule.short:
            deltas = torch.empty_like(log_sums)
            tensors = (query, key, value, output, d_output, d_query, log_sums, deltas)
            _launch(query_tiles_kernel, QUERY_TILE, tensors, schedule.query_work, scale, backward=True)
            tensors = (query, key, value, d_output, d_key, d_value, log_sums, deltas)
            _launch(key_tiles_kernel, KEY_TILE, tensors, schedule.key_work, scale)
        for (first, length), (spare, number) in schedule.parts.items():
            parts = d_both[:, spare : spare + number * length].unflatten(1, (number, length))
            d_both[:, first : first + length].add_(parts.sum(1))
        for run, state in zip(schedule.long, ctx.states, strict=True):
            tensors = (query, key, value, output, d_output)
            long_runs.backward(run, state, tensors, (d_query, d_key, d_value), scale)
        return d_query, d_key[: len(key)], d_value[: len(key)], None, None


def _launch(
    kernel: Any, tile: Tile, tensors: tuple[Any, ...], work: Tensor, scale: float, **more: bool
) -> None:
    """Launch a Triton attention kernel on `tensors`, which must start with the queries and keys."""
    (count, heads, size), kv_heads = tensors[0].shape, tensors[1].shape[1]
    sizes = (kv_heads, heads // kv_heads, size, tile.rows, tile.keys)
    kernel[(len(work) * kv_heads,)](
        *tensors, work, count, scale, *sizes, num_warps=tile.warps, num_stages=tile.stages, **more
    )

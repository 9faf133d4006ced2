"""A Triton kernel that applies RMSNorm and RoPE to query and key heads."""

# Pyright also cannot correlate two branches on the same compile-time constant.
# pyright: reportPossiblyUnboundVariable=false, reportOperatorIssue=false

from typing import Any, Final, cast

import torch
import triton
import triton.language as tl
from torch import Tensor

from executor.trainer.mcore.kernels.wide import wide

_ROWS: Final = 16


def split_heads(
    qkv: Tensor, cos: Tensor, sin: Tensor, *, query_norm: Tensor | None, key_norm: Tensor | None, eps: float
) -> Any:
    """Split a fused QKV tensor, applying RoPE and optional RMSNorm to the queries and keys.

    This is the Triton version of `executor.trainer.common.kernels.split_heads`.
    """
    return _SplitHeads.apply(qkv.contiguous(), cos, sin, query_norm, key_norm, eps)


class _SplitHeads(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        qkv: Tensor,
        cos: Tensor,
        sin: Tensor,
        query_norm: Tensor | None,
        key_norm: Tensor | None,
        eps: float,
    ) -> tuple[Tensor, Tensor, Tensor]:
        count, kv_heads, size = qkv.shape[0], qkv.shape[1], qkv.shape[3]
        group = qkv.shape[2] - 2
        query, key, value = (qkv.new_empty(count, kv_heads * each, size) for each in (group, 1, 1))
        _launch(qkv, query, None, query_norm, cos, sin, eps, first=0)
        _launch(qkv, key, None, key_norm, cos, sin, eps, first=group)
        wide(value).copy_(wide(qkv[:, :, -1]))
        has_norm = query_norm is not None or key_norm is not None  # Only the norm's backward needs `qkv`.
        ctx.save_for_backward(qkv if has_norm else None, cos, sin, query_norm, key_norm)
        ctx.eps, ctx.shape = eps, qkv.shape
        return query, key, value

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        qkv, cos, sin, query_norm, key_norm = ctx.saved_tensors
        d_query, d_key, d_value = (each.contiguous() for each in gradients)
        d_qkv = d_query.new_empty(ctx.shape)
        d_query_norm = _launch(qkv, d_query, d_qkv, query_norm, cos, sin, ctx.eps, first=0)
        d_key_norm = _launch(qkv, d_key, d_qkv, key_norm, cos, sin, ctx.eps, first=ctx.shape[2] - 2)
        wide(d_qkv[:, :, -1]).copy_(wide(d_value))
        return d_qkv, None, None, d_query_norm, d_key_norm, None


def _launch(
    qkv: Tensor,
    heads: Tensor,
    d_qkv: Tensor | None,
    weight: Tensor | None,
    cos: Tensor,
    sin: Tensor,
    eps: float,
    first: int,
) -> Tensor | None:
    """Launch the RMSNorm and RoPE kernel on either the query heads or the key heads.

    The forward pass (`d_qkv` is None) writes `heads`. The backward pass reads their gradient from `heads`,
    writes to `d_qkv` and returns the norm weight's gradient.

    Args:
        first: The index of the first such head in each KV group.
    """
    backward, has_norm = d_qkv is not None, weight is not None
    count, kv_heads, per_group, size = (qkv if d_qkv is None else d_qkv).shape
    taken = heads.shape[1] // kv_heads
    # With fewer programs, there are fewer partial weight gradients to sum.
    steps = 2 * taken if backward else 1
    programs: Any = triton.cdiv(count * kv_heads * taken, _ROWS * steps)
    d_weights = heads.new_empty(programs, size, dtype=torch.float32) if backward and has_norm else None
    tensors = (qkv, heads, d_qkv, weight, d_weights, cos, sin)
    sizes = (first, taken, kv_heads, per_group, size, _ROWS, steps)
    cast(Any, _heads_kernel)[(programs,)](*tensors, count, eps, *sizes, has_norm, backward)
    return None if d_weights is None or weight is None else d_weights.sum(0).to(weight.dtype)


@triton.jit(do_not_specialize=["count"])
def _heads_kernel(
    qkv: tl.tensor,
    heads: tl.tensor,
    d_qkv: tl.tensor,
    weight: tl.tensor,
    d_weights: tl.tensor,
    cosines: tl.tensor,
    sines: tl.tensor,
    count: tl.tensor,
    eps: tl.tensor,
    first: tl.constexpr,
    taken: tl.constexpr,
    kv_heads: tl.constexpr,
    per_group: tl.constexpr,
    size: tl.constexpr,
    tile_rows: tl.constexpr,
    steps: tl.constexpr,
    has_norm: tl.constexpr,
    backward: tl.constexpr,
) -> None:
    """Run RMSNorm and RoPE, forward or backward, on the query or key heads of a fused QKV tensor.

    A row is one head of one token, and `a` and `b` are its two halves.

    Args:
        heads: The output for the selected heads, or its gradient if `backward`.
        first: The first selected head in each KV group.
        taken: The number of selected heads per KV group.
    """
    half = tl.arange(0, size // 2)[None, :]
    if has_norm:
        weight_a = tl.load(weight + half).to(tl.float32)
        weight_b = tl.load(weight + size // 2 + half).to(tl.float32)
    d_weight_a = tl.zeros([tile_rows, size // 2], tl.float32)
    d_weight_b = tl.zeros([tile_rows, size // 2], tl.float32)
    for step in range(steps):
        row = ((tl.program_id(0) * steps + step) * tile_rows + tl.arange(0, tile_rows))[:, None]
        live = row < count * kv_heads * taken
        at = (row // taken * per_group + first + row % taken).to(tl.int64) * size + half
        own = row.to(tl.int64) * size + half
        angle = row // (kv_heads * taken) * (size // 2) + half
        cos = tl.load(cosines + angle, live, 0.0)
        sin = tl.load(sines + angle, live, 0.0)
        if has_norm or not backward:
            a = tl.load(qkv + at, live, 0.0).to(tl.float32)
            b = tl.load(qkv + at + size // 2, live, 0.0).to(tl.float32)
        if has_norm:
            inverse = tl.rsqrt(tl.sum(a * a + b * b, 1) / size + eps)[:, None]
            a, b = a * inverse, b * inverse
        if backward:
            upstream_a = tl.load(heads + own, live, 0.0).to(tl.float32)
            upstream_b = tl.load(heads + own + size // 2, live, 0.0).to(tl.float32)
            d_a = upstream_a * cos + upstream_b * sin
            d_b = upstream_b * cos - upstream_a * sin
            if has_norm:
                d_weight_a += d_a * a
                d_weight_b += d_b * b
                d_a, d_b = d_a * weight_a, d_b * weight_b
                mean = (tl.sum(d_a * a + d_b * b, 1) / size)[:, None]
                d_a, d_b = inverse * (d_a - a * mean), inverse * (d_b - b * mean)
            tl.store(d_qkv + at, d_a, live)
            tl.store(d_qkv + at + size // 2, d_b, live)
        else:
            if has_norm:
                a, b = a * weight_a, b * weight_b
            tl.store(heads + own, a * cos - b * sin, live)
            tl.store(heads + own + size // 2, b * cos + a * sin, live)
    if backward and has_norm:
        part = d_weights + tl.program_id(0) * size + half
        tl.store(part, tl.sum(d_weight_a, 0)[None, :])
        tl.store(part + size // 2, tl.sum(d_weight_b, 0)[None, :])

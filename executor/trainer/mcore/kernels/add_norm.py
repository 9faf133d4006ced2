"""A Triton kernel that fuses a residual add with RMSNorm."""

from typing import Any, Final, cast

import torch
import triton
import triton.language as tl
from torch import Tensor

_PROGRAMS: Final = 264
"""The number of Triton programs in the backward pass, two per SM of an H200. Each sums the weight gradient
over its own rows.
"""


def add_norm(stream: Tensor, branch: Tensor | None, weight: Tensor, eps: float) -> Any:
    """Return the residual sum `stream + branch` and its RMSNorm over the last dimension.

    If `branch` is None, `stream` is returned as the sum, so that the backward kernel can still fuse adding
    the two outputs' gradients.
    """
    return _AddNorm.apply(stream.contiguous(), None if branch is None else branch.contiguous(), weight, eps)


class _AddNorm(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, stream: Tensor, branch: Tensor | None, weight: Tensor, eps: float
    ) -> tuple[Tensor, Tensor]:
        ctx.eps, ctx.adds = eps, branch is not None
        width, normed = len(weight), torch.empty_like(stream)
        total = torch.empty_like(stream) if ctx.adds else stream
        cast(Any, _add_norm_kernel)[(stream.numel() // width,)](
            stream, branch, weight, total, normed, eps, width, triton.next_power_of_2(width), ctx.adds
        )
        ctx.save_for_backward(total, weight)
        return total, normed

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, Tensor | None, Tensor, None]:
        total, weight = ctx.saved_tensors
        d_total, d_normed = (each.contiguous() for each in gradients)
        width = len(weight)
        count = total.numel() // width
        d_stream = torch.empty_like(total)
        d_weights = total.new_empty(min(count, _PROGRAMS), width, dtype=torch.float32)
        tensors = (total, weight, d_total, d_normed, d_stream, d_weights)
        cast(Any, _add_norm_backward_kernel)[(len(d_weights),)](
            *tensors, count, ctx.eps, width, triton.next_power_of_2(width), num_warps=8
        )
        return d_stream, d_stream if ctx.adds else None, d_weights.sum(0).to(weight.dtype), None


@triton.jit
def _add_norm_kernel(
    stream: tl.tensor,
    branch: tl.tensor,
    weight: tl.tensor,
    total: tl.tensor,
    normed: tl.tensor,
    eps: tl.tensor,
    width: tl.constexpr,
    block: tl.constexpr,
    adds: tl.constexpr,
) -> None:
    columns = tl.arange(0, block)
    live = columns < width
    at = tl.program_id(0).to(tl.int64) * width + columns
    x = tl.load(stream + at, live, 0.0).to(tl.float32)
    if adds:  # Normalize the rounded sum, because that is what the backward pass reads.
        rounded = (x + tl.load(branch + at, live, 0.0).to(tl.float32)).to(total.dtype.element_ty)  # pyright: ignore
        tl.store(total + at, rounded, live)
        x = rounded.to(tl.float32)
    scale = tl.load(weight + columns, live, 0.0).to(tl.float32)
    tl.store(normed + at, x * tl.rsqrt(tl.sum(x * x) / width + eps) * scale, live)


@triton.jit(do_not_specialize=["count"])
def _add_norm_backward_kernel(
    total: tl.tensor,
    weight: tl.tensor,
    d_total: tl.tensor,
    d_normed: tl.tensor,
    d_stream: tl.tensor,
    d_weights: tl.tensor,
    count: tl.tensor,
    eps: tl.tensor,
    width: tl.constexpr,
    block: tl.constexpr,
) -> None:
    columns = tl.arange(0, block)
    live = columns < width
    scale = tl.load(weight + columns, live, 0.0).to(tl.float32)
    d_scale = tl.zeros([block], tl.float32)
    for row in range(tl.program_id(0), count, tl.num_programs(0)):
        at = tl.cast(row, tl.int64) * width + columns
        x = tl.load(total + at, live, 0.0).to(tl.float32)
        upstream = tl.load(d_normed + at, live, 0.0).to(tl.float32)
        residual = tl.load(d_total + at, live, 0.0).to(tl.float32)
        inverse = tl.rsqrt(tl.sum(x * x) / width + eps)
        x *= inverse
        d_scale += upstream * x
        upstream *= scale
        tl.store(d_stream + at, residual + inverse * (upstream - x * (tl.sum(upstream * x) / width)), live)
    tl.store(d_weights + tl.program_id(0) * width + columns, d_scale, live)

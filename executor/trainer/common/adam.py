"""The AdamW update and master weight initialization, shared by the Megatron and FSDP backends."""

from collections.abc import Sequence
from typing import Final

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim.adamw import adamw

from libra.config.executor.trainer import OptimizerConfig

_DITHER_CHUNK: Final = 2**22
_NORM_CHUNK: Final = 2**21
"""The number of gradient elements that a CPU converts to float64 at once. GPU kernels convert on the fly."""
_GOLDEN: Final = 2654435761
"""2^32 divided by the golden ratio, whose multiples are evenly distributed modulo 2^32."""


def dither(master: Tensor, first_row: int) -> Tensor:
    """Add noise to float32 master weights in place, so that small updates show up in bfloat16.

    Weights loaded from bfloat16 start in the middle of their rounding intervals, so none would change in
    bfloat16 until its updates reached half an interval. The noise moves only such weights, within their
    intervals. It acts as stochastic rounding with one draw per weight, so the rounded weights track the
    updates without bias.

    Args:
        first_row: The row offset of `master` in the full tensor, so that ranks sharing a weight draw the same
            noise.
    """
    first = first_row * master.shape[1:].numel()
    for part in master.view(-1).split(_DITHER_CHUNK):
        places = torch.arange(first, first := first + len(part), device=part.device)
        offsets = (places.mul_(_GOLDEN) >> 16).bitwise_and_(0xFFFF).clamp_(min=1).int() - 0x8000
        bits = part.view(torch.int32)
        bits += offsets * ((bits & 0xFFFF == 0) & (part != 0) & part.isfinite())
    return master


def squared_norm(gradients: Sequence[Tensor], device: torch.device) -> Tensor:
    """Return the squared gradient norm over all ranks, which must all call this together.

    The sum uses float64. In float32, the norm and every clipped update would depend on how gradients are
    sharded.
    """
    parts = [part for gradient in gradients for part in gradient.reshape(-1).split(_NORM_CHUNK)]
    squares = torch.zeros(1, dtype=torch.float64, device=device)
    if parts := [part for part in parts if len(part)]:
        norms = torch._foreach_norm(parts, 2, dtype=torch.float64)  # pyright: ignore[reportPrivateImportUsage]
        squares += torch.stack(norms).square().sum()
    dist.all_reduce(squares)
    return squares


def adam_update(
    rows: Sequence[tuple[Tensor, ...]], config: OptimizerConfig, num_steps: int, norm: float
) -> None:
    """Apply an in-place AdamW step to float32 (weight, gradient, first moment, second moment) tuples.

    Norm weights and biases get no weight decay.

    Args:
        num_steps: The number of earlier optimizer steps.
        norm: The whole model's gradient norm, for clipping.
    """
    excess = (norm + 1e-6) / config.clip_grad if config.clip_grad else 0.0
    for decays in (False, True):
        if not (alike := [row for row in rows if (row[0].ndim > 1) == decays]):
            continue
        weights, gradients, means, squares = map(list, zip(*alike, strict=True))
        device = weights[0].device
        adamw(
            weights,
            gradients,
            means,
            squares,
            [],
            list(torch.full((len(alike),), float(num_steps), device=device)),
            fused=True,
            grad_scale=torch.full((), excess, device=device) if excess > 1 else None,
            amsgrad=False,
            beta1=config.beta1,
            beta2=config.beta2,
            lr=config.lr,
            weight_decay=config.weight_decay if decays else 0.0,
            eps=config.eps,
            maximize=False,
        )

"""The AdamW update of both backends, and the start of their master weights."""

from collections.abc import Sequence
from typing import Final

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim.adamw import adamw

from executor.trainer.spec import OptimizerConfig

_DITHER_CHUNK: Final = 2**22
_NORM_CHUNK: Final = 2**21
"""Gradient elements that a CPU holds in float64 at a time. A GPU's kernel widens them as it reads them."""
_GOLDEN: Final = 2654435761
"""2^32 over the golden ratio, whose multiples spread evenly."""


def dither(master: Tensor, first_row: int) -> Tensor:
    """Move float32 weights that are exact in bfloat16 to pseudo-random places that round to the same, in place.

    Otherwise all start in the middle of their rounding intervals, and none changes in bfloat16 until its updates add
    up to half a spacing. This is stochastic rounding with one draw for each weight, so the rounded weights follow the
    updates without bias. first_row: of `master` in its tensor, so that ranks which share a weight draw alike.
    """
    first = first_row * master.shape[1:].numel()
    for part in master.view(-1).split(_DITHER_CHUNK):
        places = torch.arange(first, first := first + len(part), device=part.device)
        offsets = (places.mul_(_GOLDEN) >> 16).bitwise_and_(0xFFFF).clamp_(min=1).int() - 0x8000
        bits = part.view(torch.int32)
        bits += offsets * ((bits & 0xFFFF == 0) & (part != 0) & part.isfinite())
    return master


def squared_norm(gradients: Sequence[Tensor], device: torch.device) -> Tensor:
    """The squared norm of the gradients of all ranks, which must call this together.

    A sum in float32 would depend on how the ranks cut the gradients, and so would every clipped update.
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
    """Update each row of float32 weight, gradient and two moments in place. Norms and biases do not decay.

    num_steps: those taken before this one. norm: of the whole model's gradient, which is clipped by it.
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

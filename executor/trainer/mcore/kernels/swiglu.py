"""SwiGLU in Triton."""

from typing import Any, Final, cast

import torch
import triton
import triton.language as tl
from torch import Tensor

_ROWS: Final = 4
_COLUMNS: Final = 512


def swiglu(gate_up: Tensor) -> Any:
    """Return `silu(gate) * up`, given rows that concatenate `gate` and `up`."""
    return _SwiGlu.apply(gate_up.contiguous())


class _SwiGlu(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, gate_up: Tensor) -> Tensor:
        output = gate_up.new_empty(len(gate_up), gate_up.shape[1] // 2)
        _launch(gate_up, output, None)
        ctx.save_for_backward(gate_up)
        return output

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Tensor:
        (gate_up,) = ctx.saved_tensors
        d_gate_up = torch.empty_like(gate_up)
        _launch(gate_up, gradients[0].contiguous(), d_gate_up)
        return d_gate_up


def _launch(gate_up: Tensor, output: Tensor, d_gate_up: Tensor | None) -> None:
    count, width = output.shape
    grid = (triton.cdiv(count, _ROWS), triton.cdiv(width, _COLUMNS))
    cast(Any, _swiglu_kernel)[grid](
        gate_up, output, d_gate_up, count, width, _ROWS, _COLUMNS, d_gate_up is not None
    )


@triton.jit(do_not_specialize=["count"])
def _swiglu_kernel(
    gate_up: tl.tensor,
    output: tl.tensor,
    d_gate_up: tl.tensor,
    count: tl.tensor,
    width: tl.constexpr,
    tile_rows: tl.constexpr,
    tile_columns: tl.constexpr,
    backward: tl.constexpr,
) -> None:
    """Compute SwiGLU or, if `backward`, its input gradient, reading the upstream gradient from `output`."""
    rows = (tl.program_id(0) * tile_rows + tl.arange(0, tile_rows)).to(tl.int64)[:, None]
    columns = (tl.program_id(1) * tile_columns + tl.arange(0, tile_columns))[None, :]
    live = (rows < count) & (columns < width)
    at = rows * 2 * width + columns
    gate = tl.load(gate_up + at, live, 0.0).to(tl.float32)
    up = tl.load(gate_up + at + width, live, 0.0).to(tl.float32)
    sigmoid = tl.sigmoid(gate)
    if backward:
        upstream = tl.load(output + rows * width + columns, live, 0.0).to(tl.float32)
        tl.store(d_gate_up + at, upstream * up * sigmoid * (1 + gate * (1 - sigmoid)), live)
        tl.store(d_gate_up + at + width, upstream * gate * sigmoid, live)
    else:
        tl.store(output + rows * width + columns, gate * sigmoid * up, live)

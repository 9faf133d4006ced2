"""Adds a linear layer's weight gradient to its float32 buffer in the product that computes it, by cuBLAS."""

from types import SimpleNamespace
from typing import Any

import torch
from megatron.core.tensor_parallel import layers
from torch import Tensor


def add_product(inputs: Tensor, upstream: Tensor, total: Tensor) -> None:
    """Add `upstream` transposed times `inputs` to `total`, without rounding the product to their dtype."""
    torch.addmm(total, upstream.t(), inputs, out_dtype=total.dtype, out=total)


def install() -> None:
    """Put `add_product` in the place of Apex's kernel, which layers with `gradient_accumulation_fusion` call."""
    namespace: Any = layers
    namespace.fused_weight_gradient_mlp_cuda = SimpleNamespace(wgrad_gemm_accum_fp32=add_product)

"""A single cuBLAS matmul that computes a linear layer's weight gradient and accumulates it in float32."""

from types import SimpleNamespace
from typing import Any

import torch
from megatron.core.tensor_parallel import layers
from torch import Tensor


def add_product(inputs: Tensor, upstream: Tensor, total: Tensor) -> None:
    """Add `upstream.T @ inputs` to `total` in place, without rounding the product to the input dtype."""
    torch.addmm(total, upstream.t(), inputs, out_dtype=total.dtype, out=total)


def install() -> None:
    """Patch Megatron to use `add_product` instead of Apex's kernel for `gradient_accumulation_fusion`."""
    namespace: Any = layers
    namespace.fused_weight_gradient_mlp_cuda = SimpleNamespace(wgrad_gemm_accum_fp32=add_product)

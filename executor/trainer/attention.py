"""Causal attention by PyTorch's fused kernels, in place of Megatron's own, which holds all scores.

Guarantees: nothing of size sequence x sequence is made, neither scores nor a mask. Where no fused kernel takes the
inputs, PyTorch raises instead of falling back to all scores.
"""

from typing import Any, Final

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import scaled_dot_product_attention

_FUSED: Final = [SDPBackend.FLASH_ATTENTION, SDPBackend.CUDNN_ATTENTION, SDPBackend.EFFICIENT_ATTENTION]


class FlashAttention(torch.nn.Module):
    """A layer spec's `core_attention`. Padding follows a sequence's tokens, so causality alone hides it from them."""

    def __init__(self, softmax_scale: float | None = None, **_: Any) -> None:
        super().__init__()
        self._scale = softmax_scale

    def forward(self, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, **_: Any) -> Tensor:
        """[s, b, heads * d] of a query [s, b, heads, d] and key and value [s, b, KV heads, d]."""
        assert mask is None, "attention is causal and takes no mask"
        if query.is_cuda and query.dtype == torch.float32:
            # The one fused GPU kernel for float32 knows no groups of heads.
            group = query.shape[2] // key.shape[2]
            key, value = key.repeat_interleave(group, dim=2), value.repeat_interleave(group, dim=2)
        query, key, value = (tensor.permute(1, 2, 0, 3) for tensor in (query, key, value))
        with sdpa_kernel(_FUSED):
            context = scaled_dot_product_attention(
                query, key, value, is_causal=True, scale=self._scale, enable_gqa=key.shape != query.shape
            )
        return context.permute(2, 0, 1, 3).flatten(2)

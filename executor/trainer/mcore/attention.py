"""Causal attention over packed sequences with PyTorch's built-in kernels.

Sequences are isolated, except for a shared prompt. In bfloat16 on a GPU, one variable-length FlashAttention
call handles the micro-batch, but on Hopper and later, long sequences go individually to the faster cuDNN.
Otherwise each sequence is a separate call. `executor.trainer.mcore.kernels.attention` replaces this path
when possible.
"""

from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate, takewhile
from typing import Any, Final

import torch
import torch.nn.functional as functional
from megatron.core import parallel_state
from megatron.core.packed_seq_params import PackedSeqParams
from megatron.core.tensor_parallel import gather_from_sequence_parallel_region
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from executor.trainer.packing import Run

_FUSED: Final = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION]
CUDNN_FROM_TOKENS: Final = 2048


@dataclass
class Sequences(PackedSeqParams):
    """The packed-sequence metadata that Megatron passes to each layer.

    See `executor.trainer.packing.Packed` for the other fields.

    Attributes:
        routed_experts: The MoE routing of this rank's tokens, a subset under sequence parallelism.
        schedule: The custom attention kernel's schedule, cached for later layers.
    """

    positions: Tensor = field(default_factory=lambda: torch.empty(0))
    query_lengths: tuple[int, ...] = ()
    key_lengths: tuple[int, ...] = ()
    key_index: Tensor | None = None
    _rotation: tuple[Tensor, Tensor] | None = None
    routed_experts: Tensor | None = None
    runs: tuple[Run, ...] = ()
    order: Tensor | None = None
    schedule: Any = None

    def rotation(self, frequencies: Tensor) -> tuple[Tensor, Tensor]:
        """Return each token's RoPE cosines and sines, [n, d / 2], cached across layers."""
        if self._rotation is None:
            angles = torch.outer(self.positions.float(), frequencies)
            self._rotation = angles.cos(), angles.sin()
        return self._rotation

    @cached_property
    def num_long(self) -> int:
        """The number of long sequences at the start of the micro-batch that cuDNN will process.

        It is 0 before Hopper, or if query and key lengths can differ, which cuDNN does not support here.
        """
        if self.key_index is not None or torch.cuda.get_device_capability()[0] < 9:
            return 0
        return len(list(takewhile(lambda length: length >= CUDNN_FROM_TOKENS, self.query_lengths)))

    @cached_property
    def bounds(self) -> tuple[Tensor, Tensor, int, int]:
        """FlashAttention's length arguments: query offsets, key offsets, and the maximum length of each.

        The long sequences that cuDNN processes are excluded.
        """
        queries, keys = self.query_lengths[self.num_long :], self.key_lengths[self.num_long :]
        ends = [torch.tensor([0, *accumulate(lengths)], dtype=torch.int32) for lengths in (queries, keys)]
        ends = [each.to(self.positions.device, non_blocking=True) for each in ends]
        return ends[0], ends[1], max(queries), max(keys)


class FlashAttention(torch.nn.Module):
    """Causal attention using PyTorch's fused kernels, or a full score matrix if `fused` is false.

    If there are fewer queries than keys, they align with the last keys.
    """

    def __init__(self, softmax_scale: float | None = None, fused: bool = True, **_: Any) -> None:
        super().__init__()
        self._scale, self._fused = softmax_scale, fused

    def forward(self, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, **_: Any) -> Tensor:
        """Compute causal attention for a batch of equal-length sequences.

        The query is [s, b, heads, d], key and value are [s, b, KV heads, d], and the output is [s, b, heads *
        d].
        """
        assert mask is None, "attention is causal and takes no mask"
        if query.is_cuda and query.dtype == torch.float32:
            # The only fused GPU kernel for float32 does not support GQA.
            group = query.shape[2] // key.shape[2]
            key, value = key.repeat_interleave(group, dim=2), value.repeat_interleave(group, dim=2)
        if earlier := len(key) - len(query):
            mask = torch.ones(len(query), len(key), dtype=torch.bool, device=query.device).tril(earlier)
        with sdpa_kernel(_FUSED if self._fused else [SDPBackend.MATH]):
            return self._attend(query, key, value, mask)

    def packed(self, query: Tensor, key: Tensor, value: Tensor, sequences: Sequences) -> Tensor:
        """Compute causal attention over packed sequences.

        The query is [n, heads, d], key and value are [n, KV heads, d], and the output is [n, heads * d].
        """
        if sequences.key_index is not None:
            group = parallel_state.get_context_parallel_group()
            both = gather_from_sequence_parallel_region(torch.stack([key, value], dim=1), group=group)
            key, value = both.index_select(0, sequences.key_index).unbind(1)
        queries, keys = sequences.query_lengths, sequences.key_lengths
        if not (self._fused and _has_variable_length_kernel(query)):
            parts = zip(query.split(queries), key.split(keys), value.split(keys), strict=True)
            return _joined([self(*(x.unsqueeze(1) for x in part), None).squeeze(1) for part in parts])
        long = queries[: sequences.num_long]
        if not long:
            return self._variable_length(query, key, value, sequences)
        sizes = [*long, rest] if (rest := len(query) - sum(long)) else long
        parts = list(zip(query.split(sizes), key.split(sizes), value.split(sizes), strict=True))
        outputs = [self._cudnn_attention(*part) for part in parts[: len(long)]]
        return _joined(outputs + [self._variable_length(*part, sequences) for part in parts[len(long) :]])

    def _attend(self, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> Tensor:
        query, key, value = (tensor.permute(1, 2, 0, 3) for tensor in (query, key, value))
        grouped = key.shape[1] != query.shape[1]
        context = functional.scaled_dot_product_attention(
            query, key, value, mask, is_causal=mask is None, scale=self._scale, enable_gqa=grouped
        )
        return context.permute(2, 0, 1, 3).flatten(2)

    def _cudnn_attention(self, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        length = len(query)
        extra = cudnn_padding(length)
        padded = [functional.pad(x, (0, 0, 0, 0, 0, extra)) if extra else x for x in (query, key, value)]
        with sdpa_kernel([SDPBackend.CUDNN_ATTENTION, *_FUSED], set_priority=True):
            context = self._attend(*(x.unsqueeze(1) for x in padded), mask=None).squeeze(1)
        return context[:length] if extra else context

    def _variable_length(self, query: Tensor, key: Tensor, value: Tensor, sequences: Sequences) -> Tensor:
        # Call the operator behind `torch.nn.attention.varlen`, whose signature changes with every release.
        kernel: Any = torch.ops.aten._flash_attention_forward
        return kernel(query, key, value, *sequences.bounds, 0.0, True, False, scale=self._scale)[0].flatten(1)


def cudnn_padding(length: int) -> int:
    """Return the padding that rounds `length` up to one of 16 sizes per power of two.

    cuDNN builds a plan for each new length.
    """
    return -length % (1 << (length.bit_length() - 5))


def _has_variable_length_kernel(query: Tensor) -> bool:
    return query.is_cuda and query.dtype == torch.bfloat16


def _joined(parts: list[Tensor]) -> Tensor:
    return torch.cat(parts) if len(parts) > 1 else parts[0]

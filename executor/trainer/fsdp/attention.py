"""A transformers attention function for packed sequences: causal, and isolated per sequence.

In bfloat16 on a GPU, one variable-length FlashAttention call normally handles the whole micro-batch. Otherwise each
sequence is a separate call. PyTorch's kernels lack attention sinks and soft-capping, so those cases are
computed blockwise.
"""

from typing import Any, Final

import torch
import torch.nn.functional as functional
from torch import Tensor
from torch.utils.checkpoint import checkpoint

NAME: Final = "libra_packed"
READING_WINDOWS: Final = "libra_windows"
"""The attention name used for one setup pass, in which each layer records its mask's sliding window."""
_IGNORED_TENSOR_ARGS: Final = {"position_ids", "cache_position", "cu_seq_lens_q", "seq_idx"}
"""Tensor arguments that models pass to attention but that do not affect the result."""
_MASK_TOKENS: Final = 2**20
_BLOCK_QUERIES: Final = 512
_MAX_FLASH_HEAD: Final = 256


def attend(
    module: Any,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | int | None,
    *,
    libra_lengths: tuple[int, ...],
    libra_fused: bool,
    libra_ends: Tensor,
    scaling: float | None = None,
    sliding_window: int | None = None,
    softcap: float | None = None,
    s_aux: Tensor | None = None,
    **others: Any,
) -> tuple[Tensor, None]:
    """Compute causal attention over sequences packed end to end in each row.

    Inputs are [rows, heads, tokens, d], and the output is [rows, tokens, heads, d].

    Args:
        attention_mask: A sliding-window size in place of a mask, or None. The layer remembers it, because
            some models do not pass `sliding_window`.
        libra_fused: If false, use plain matmuls instead of fused kernels.
        s_aux: Each head's attention sink, a logit with no value vector.
    """
    if isinstance(attention_mask, int):
        module.libra_window, attention_mask = int(attention_mask), None
    given = others | {"a mask": attention_mask}
    if unknown := {name for name, each in given.items() if isinstance(each, Tensor)} - _IGNORED_TENSOR_ARGS:
        raise NotImplementedError(f"its attention takes {min(unknown)}")
    sliding_window = getattr(module, "libra_window", sliding_window)
    rows, scale, longest = len(query), scaling or query.shape[-1] ** -0.5, max(libra_lengths)
    window = sliding_window if sliding_window and sliding_window < longest else 0
    query, key, value = (each.transpose(1, 2).flatten(0, 1) for each in (query, key, value))
    is_fused, width = libra_fused and s_aux is None and not softcap, value.shape[-1]
    # The kernels need equal query and value widths, which latent attention does not have.
    if is_fused and width < query.shape[-1]:
        value = functional.pad(value, (0, query.shape[-1] - width))
    if is_fused and query.is_cuda and query.dtype == torch.bfloat16 and query.shape[-1] <= _MAX_FLASH_HEAD:
        # Call the operator behind `torch.nn.attention.varlen`, whose signature changes with every release.
        kernel: Any = torch.ops.aten._flash_attention_forward
        bounds = (libra_ends, libra_ends, longest, longest)
        limits = {"window_size_left": window - 1, "window_size_right": 0} if window else {}
        output = kernel(query, key, value, *bounds, 0.0, True, False, scale=scale, **limits)[0]
    else:
        sequences = zip(*(each.split(libra_lengths) for each in (query, key, value)), strict=True)
        output = torch.cat(
            [
                _causal(q, k, v, scale)
                if is_fused and not 0 < window < len(q)
                else _blockwise_attention(q, k, v, s_aux, scale, window, softcap)
                for q, k, v in sequences
            ]
        )
    return output[..., :width].unflatten(0, (rows, -1)), None


class _Window(int):
    """A sliding-window size passed in place of a mask. It ignores slicing, which some models apply."""

    def __getitem__(self, _: object) -> "_Window":
        return self


def window_of_mask(*, mask_function: Any, **_: Any) -> int:
    """Return the sliding-window size of `mask_function` in tokens, or 0 for full attention.

    transformers calls this in place of its mask builder.
    """
    keys = torch.arange(_MASK_TOKENS, device="cpu")
    window = int(mask_function(keys[0], keys[0], keys[-1], keys).sum())
    for query in keys[[0, window % _MASK_TOKENS, -1]]:
        if not mask_function(keys[0], keys[0], query, keys).equal((keys <= query) & (keys > query - window)):
            raise NotImplementedError("its attention mask is neither causal nor a sliding window")
    return _Window(window % _MASK_TOKENS)


def _causal(query: Tensor, key: Tensor, value: Tensor, scale: float) -> Tensor:
    """Compute causal attention for one sequence of shape [tokens, heads, d]."""
    group = query.shape[1] // key.shape[1]
    if query.is_cuda:  # The fused GPU kernel for float32 and wide heads does not support GQA.
        key, value, group = key.repeat_interleave(group, 1), value.repeat_interleave(group, 1), 1
    query, key, value = (each.transpose(0, 1)[None] for each in (query, key, value))
    output = functional.scaled_dot_product_attention(
        query, key, value, None, is_causal=True, scale=scale, enable_gqa=group > 1
    )
    return output[0].transpose(0, 1)


def _blockwise_attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    sinks: Tensor | None,
    scale: float,
    window: int,
    cap: float | None,
) -> Tensor:
    """Compute one sequence's causal attention blockwise with matmuls, recomputing scores in backward."""

    def block(query: Tensor, key: Tensor, value: Tensor, sinks: Tensor | None) -> Tensor:
        """Compute attention for one block of queries, aligned with the last keys."""
        scores = torch.einsum("qhgd,khd->hgqk", query.unflatten(1, (key.shape[1], -1)), key).float() * scale
        scores = torch.tanh(scores / cap) * cap if cap else scores
        earlier = len(key) - len(query)
        seen = torch.ones(len(query), len(key), dtype=torch.bool, device=query.device).tril(earlier)
        scores = scores.masked_fill(~(seen.triu(earlier - window + 1) if window else seen), -torch.inf)
        total = scores.logsumexp(-1, keepdim=True)
        if sinks is not None:
            total = torch.logaddexp(total, sinks.float().view(key.shape[1], -1, 1, 1))
        return torch.einsum("hgqk,khd->qhgd", (scores - total).exp().to(value.dtype), value).flatten(1, 2)

    outputs: list[Any] = []
    for start in range(0, len(query), _BLOCK_QUERIES):
        end = start + _BLOCK_QUERIES
        keys = slice(max(0, start - window + 1) if window else 0, end)
        inputs = (query[start:end], key[keys], value[keys], sinks)
        outputs.append(checkpoint(block, *inputs, use_reentrant=False, preserve_rng_state=False))
    return torch.cat(outputs)

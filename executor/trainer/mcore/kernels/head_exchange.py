"""Context-parallel attention by all-to-all exchange, as in DeepSpeed-Ulysses (arXiv 2309.14509).

Each CP rank gets all tokens for a subset of heads, so the kernels see whole sequences, as without CP.
"""

import math
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as functional
from torch import Tensor

from executor.trainer.mcore.kernels.wide import wide


def heads_of_a_rank(kv_heads: int, group: int, cp_size: int) -> tuple[int, int]:
    """Return the number of KV heads per context-parallel rank, and of query heads per KV head there.

    If `cp_size` does not divide `kv_heads`, the KV heads are replicated. Their query heads are divided among
    the copies and zero-padded as needed.
    """
    copies = cp_size // math.gcd(cp_size, kv_heads)
    return kv_heads * copies // cp_size, math.ceil(group / copies)


def attend_by_heads(
    attend: Callable[..., Tensor], query: Tensor, key: Tensor, value: Tensor, order: Tensor, ranks: Any
) -> Tensor:
    """Run `attend` on all context-parallel ranks' tokens, split by head, and return the local output.

    Query, key, value and output are [n, heads, d]. `order` is `Packed.order`, and `ranks` is the CP group.
    """
    kv_heads, group = key.shape[1], query.shape[1] // key.shape[1]
    own_kv_heads, own_group = heads_of_a_rank(kv_heads, group, ranks.size())
    copies = own_kv_heads * ranks.size() // kv_heads
    if copies > 1:
        key, value = key.repeat_interleave(copies, 1), value.repeat_interleave(copies, 1)
    if extra := own_group * copies - group:
        query = functional.pad(query.unflatten(1, (kv_heads, group)), (0, 0, 0, extra)).flatten(1, 2)
    inputs = [_Exchange.apply(each, _to_heads, _to_tokens, order, ranks) for each in (query, key, value)]
    output: Any = _Exchange.apply(attend(*inputs), _to_tokens, _to_heads, order, ranks)
    return output.unflatten(1, (kv_heads, -1))[:, :, :group].flatten(1, 2) if extra else output


class _Exchange(torch.autograd.Function):
    """A differentiable all-to-all between token and head sharding, whose backward pass is the inverse.

    The exchange only moves values, so the inverse exchange gives its gradient.
    """

    @staticmethod
    def forward(ctx: Any, tensor: Tensor, there: Any, back: Any, order: Tensor, ranks: Any) -> Tensor:
        ctx.back, ctx.order, ctx.ranks = back, order, ranks
        return there(wide(tensor.contiguous()), order, ranks).view(tensor.dtype)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        found = ctx.back(wide(gradients[0].contiguous()), ctx.order, ctx.ranks)
        return found.view(gradients[0].dtype), None, None, None, None


def _to_heads(own_tokens: Tensor, order: Tensor, ranks: Any) -> Tensor:
    by_rank = own_tokens.unflatten(1, (ranks.size(), -1)).transpose(0, 1)
    return _all_to_all(by_rank.contiguous(), ranks).flatten(0, 1).index_select(0, order[0])


def _to_tokens(own_heads: Tensor, order: Tensor, ranks: Any) -> Tensor:
    by_rank = own_heads.index_select(0, order[1]).unflatten(0, (ranks.size(), -1))
    return _all_to_all(by_rank, ranks).transpose(0, 1).contiguous().flatten(1, 2)


def _all_to_all(sent: Tensor, ranks: Any) -> Tensor:
    received = torch.empty_like(sent)
    dist.all_to_all_single(received, sent, group=ranks)
    return received

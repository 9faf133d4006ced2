"""The trainer's element-wise operations, written in PyTorch and fused by `torch.compile` on GPUs."""

import functools
import os
from collections.abc import Callable
from typing import Any, Final, cast

import torch
import torch.distributed as dist
import torch.nn.functional as functional
from torch import Tensor

_EAGER_CPU_CHUNKS: Final = 8
"""The number of chunks to split logits into in eager mode, where each operation makes a float32 copy."""
_EAGER_GPU_CHUNKS: Final = 32


def is_compiling() -> bool:
    """Return whether `torch.compile` is enabled, judging by PyTorch's environment variables."""
    return "1" not in (os.environ.get("TORCH_COMPILE_DISABLE"), os.environ.get("TORCHDYNAMO_DISABLE"))


def fused[F: Callable[..., Any]](function: F) -> F:
    """Wrap a function so that `torch.compile` compiles it on its first GPU call.

    Dimension 0 (tokens) of each positional argument is dynamic, to avoid recompilation.
    """
    compiled = functools.cache(lambda: torch.compile(function))

    @functools.wraps(function)
    def call(*tensors: Tensor, **settings: Any) -> Any:
        # torch.compile would specialise on sizes 0 and 1.
        if not tensors[0].is_cuda or len(tensors[0]) < 2:
            return function(*tensors, **settings)
        for tensor in tensors:
            torch._dynamo.maybe_mark_dynamic(tensor, 0)
        return compiled()(*tensors, **settings)

    return cast(F, call)


@fused
def swiglu(gate_up: Tensor, scale: Tensor | None = None) -> Tensor:
    """Compute `silu(gate) * up` from concatenated halves, times an optional per-row `scale`."""
    gate, up = gate_up.chunk(2, dim=-1)
    product = functional.silu(gate) * up
    return product if scale is None else (product * scale.unsqueeze(-1)).to(gate_up.dtype)


@fused
def split_heads(
    qkv: Tensor, cos: Tensor, sin: Tensor, *, query_norm: Tensor | None, key_norm: Tensor | None, eps: float
) -> tuple[Tensor, Tensor, Tensor]:
    """Split fused QKV into queries, keys and values, applying RoPE and optional QK normalization.

    The input is [n, KV heads, heads per group + 2, d], and each output is [n, heads, d].
    """

    def rotated(heads: Tensor, weight: Tensor | None) -> Tensor:
        x = heads.float()
        if weight is not None:
            x = x * torch.rsqrt(x.square().mean(-1, keepdim=True) + eps) * weight
        first, second = x.chunk(2, dim=-1)
        c, s = cos[:, None, None], sin[:, None, None]
        return torch.cat([first * c - second * s, second * c + first * s], -1).to(qkv.dtype).flatten(1, 2)

    query, key, value = qkv.split([qkv.shape[2] - 2, 1, 1], dim=2)
    return rotated(query, query_norm), rotated(key, key_norm), value.flatten(1, 2).contiguous()


def grouped_linear(rows: Tensor, weights: Tensor, counts: Tensor) -> Tensor:
    """Apply a grouped matmul: the i-th block of `counts[i]` rows is multiplied by `weights[i].T`."""
    aligned = all(size * rows.element_size() % 16 == 0 for size in weights.shape[1:])
    if aligned and len(rows) and hasattr(functional, "grouped_mm"):
        ends = counts.cumsum(0, dtype=torch.int32).to(rows.device, non_blocking=True)
        transposed = weights.transpose(1, 2)
        if transposed.requires_grad and len(empty := (counts == 0).nonzero().flatten()):
            # On Blackwell, the kernel leaves an empty group's gradient uninitialized (pytorch#172439).
            empty = empty.to(rows.device, non_blocking=True)
            transposed.register_hook(lambda gradient: gradient.index_fill_(0, empty, 0))
        return functional.grouped_mm(rows, transposed, offs=ends)
    parts = zip(rows.split(counts.tolist()), weights.unbind(), strict=True)
    return torch.cat([functional.linear(part, weight) for part, weight in parts])


class VocabLogprobs(torch.autograd.Function):
    """An autograd function for token log-probs and entropies from vocabulary-parallel logits.

    Entropies have no gradient. The logits are the only large saved tensor, and the backward pass overwrites
    them with their gradient.
    """

    @staticmethod
    def forward(
        ctx: Any, logits: Tensor, targets: Tensor, group: Any, temperature: float = 1.0
    ) -> tuple[Tensor, Tensor]:
        """Return the log-probs of `targets` and the entropies, from logits [n, local vocabulary].

        The vocabulary is sharded over the ranks of `group`. As in vLLM, `temperature` is applied in float32.
        """
        targets = targets - group.rank() * logits.shape[1]
        ctx.temperature, parts = temperature, _eager_chunks(logits.detach(), targets)
        own = torch.cat([_softmax_sums(*part, temperature=temperature) for part in parts], dim=1)
        found = [own]
        if group.size() > 1:
            found = [torch.empty_like(own) for _ in range(group.size())]
            dist.all_gather(found, own, group=group)
        highest, total, weighted, picked = torch.stack(found, dim=1)
        top = highest.amax(0)
        shift = highest - top
        weighted = ((weighted + shift * total) * shift.exp()).sum(0)
        total = (total * shift.exp()).sum(0)
        normalizer = top + total.log()
        entropies = total.log() - weighted / total
        ctx.save_for_backward(logits, targets, normalizer)
        ctx.mark_non_differentiable(entropies)
        return picked.sum(0) - normalizer, entropies

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None, None]:
        """Return the gradient of the logits, overwriting the saved logits."""
        logits, targets, normalizer = (tensor.detach() for tensor in ctx.saved_tensors)
        for part in _eager_chunks(logits, targets, normalizer, gradients[0].contiguous()):
            _overwrite_with_gradient(*part, temperature=ctx.temperature)
        return logits, None, None, None


def _eager_chunks(*tensors: Tensor) -> list[tuple[Tensor, ...]]:
    if tensors[0].is_cuda and is_compiling():
        return [tensors]
    count = _EAGER_GPU_CHUNKS if tensors[0].is_cuda else _EAGER_CPU_CHUNKS
    return list(zip(*(tensor.chunk(count) for tensor in tensors), strict=True))


@fused
def _softmax_sums(logits: Tensor, targets: Tensor, *, temperature: float = 1.0) -> Tensor:
    """Return per-row softmax statistics: max logit, sum(e), sum(e * log e) and the target's logit.

    Here e = exp(logit - max), after temperature scaling.
    """
    highest = logits.amax(-1).float()
    shifted = _apply_temperature(logits - highest.unsqueeze(-1), temperature)
    powers = shifted.exp()
    inside = targets.clamp(0, logits.shape[1] - 1)
    picked = torch.where(inside == targets, logits.gather(1, inside.unsqueeze(-1)).squeeze(-1).float(), 0.0)
    return torch.stack(
        [highest / temperature, powers.sum(-1), shifted.mul_(powers).sum(-1), picked / temperature]
    )


@fused
def _overwrite_with_gradient(
    logits: Tensor, targets: Tensor, normalizer: Tensor, upstream: Tensor, *, temperature: float = 1.0
) -> None:
    is_target = torch.arange(logits.shape[1], device=logits.device) == targets.unsqueeze(-1)
    normalizer, upstream = normalizer.unsqueeze(-1) * temperature, upstream.unsqueeze(-1) / temperature
    logits.copy_(
        _apply_temperature(logits - normalizer, temperature).exp_().neg_().add_(is_target).mul_(upstream)
    )


def _apply_temperature(values: Tensor, temperature: float) -> Tensor:
    return values if temperature == 1 else values.div_(temperature)

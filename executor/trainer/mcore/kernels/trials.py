"""Self-tests that compile each custom kernel and compare it with plain PyTorch at the model's sizes."""

import textwrap
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import torch
import torch.nn.functional as functional
from megatron.core.tensor_parallel.layers import linear_with_grad_accumulation_and_async_allreduce
from torch import Tensor

from executor.trainer.common.exchange import all_gather_json
from executor.trainer.mcore.attention import Sequences
from executor.trainer.mcore.kernels import PLAIN, Kernels, weight_gradients
from executor.trainer.mcore.kernels.head_exchange import heads_of_a_rank
from executor.trainer.mcore.kernels.schedule import Schedule
from executor.trainer.models.shape import ModelShape
from executor.trainer.packing import Run
from libra.config.executor.trainer import TrainerConfig

MAX_ERROR: Final = 0.02
"""The largest allowed relative L2 error of a bfloat16 output or gradient against float32."""
_TOKENS: Final = 37
_RUNS: Final = (Run(0, 70), Run(70, 71, 0, 70), Run(71, 221, 0, 70), Run(221, 490, 0, 70), Run(490, 527))
_LONG_TOKENS: Final = 256
"""A length threshold that sends exactly one test sequence in `_RUNS` to cuDNN."""
_REASON_CHARACTERS: Final = 200


class Trial(NamedTuple):
    """A self-test that compares a custom kernel with plain PyTorch.

    Attributes:
        custom: Calls `kernel` on the test inputs. It must return the same results as `plain`.
        plain: The reference implementation.
        sizes: The input shapes.
    """

    kernel: Callable[..., Any]
    custom: Callable[..., Any]
    plain: Callable[..., Any]
    sizes: Sequence[Sequence[int]]


def choose_kernels(shape: ModelShape, config: TrainerConfig, control: Any) -> tuple[Kernels, tuple[str, ...]]:
    """Return the custom kernels that pass their self-test on every rank, and warnings about the rest.

    All ranks of the process group `control` must call this together.
    """
    names = wanted_kernels(shape, config)
    if not names:
        return PLAIN, ()
    passed, failures = {}, {}
    for name in names:
        try:
            trial = TRIALS[name](shape, config)
            error = error_of(trial)
        except Exception as raised:  # Triton may be missing, and its errors share no base class.
            failures[name] = _reason(raised)
            continue
        if error <= MAX_ERROR:
            passed[name] = trial.kernel
        else:
            failures[name] = f"it differs from float32 by {error:.1%}"
    notes: dict[str, str] = {}
    for rank, found in enumerate(all_gather_json(failures, control)):
        for name, reason in found.items():
            note = f"warning: the kernel {name} failed its trial on trainer rank {rank} ({reason})"
            notes.setdefault(name, f"{note}, so all ranks use the slower plain path")
    return Kernels(**{name: each for name, each in passed.items() if name not in notes}), tuple(
        notes.values()
    )


def wanted_kernels(shape: ModelShape, config: TrainerConfig) -> list[str]:
    """Return the names of the custom kernels that apply to this model, config and GPU."""
    if not (config.custom_kernels and torch.cuda.is_available() and config.dtype == "bfloat16"):
        return []
    # Before Hopper, FlashAttention-2 is already the best kernel. MoE experts scale their SwiGLU by the router
    # weight.
    has_use = {
        "attention": config.attention == "flash" and torch.cuda.get_device_capability()[0] >= 9,
        "swiglu": not shape.num_experts,
    }
    return [name for name in TRIALS if has_use.get(name, True)]


def error_of(trial: Trial, dtype: torch.dtype = torch.bfloat16) -> float:
    """Return the largest relative error of a kernel's outputs and gradients, or NaN if any is NaN."""
    inputs = [drawn(size, seed).to(dtype) for seed, size in enumerate(trial.sizes)]
    found = _results(trial.custom, inputs)
    with torch.compiler.set_stance("force_eager"):
        wanted = _results(trial.plain, [each.float() for each in inputs])
    errors = [(own - exact).norm() / exact.norm() for own, exact in zip(found, wanted, strict=True)]
    return torch.stack(errors).max().item()


def drawn(size: Sequence[int], seed: int) -> Tensor:
    """Return a standard normal tensor on this rank's device, without affecting the global RNG."""
    values = torch.randn(*size, generator=torch.Generator().manual_seed(seed), device="cpu")
    return values.cuda() if torch.cuda.is_available() else values


@torch.enable_grad()
def _results(function: Callable[..., Any], inputs: list[Tensor]) -> list[Tensor]:
    """Return the function's outputs, followed by the input gradients if it is differentiable."""
    leaves = [each.detach().requires_grad_() for each in inputs]
    found = function(*leaves)
    outputs = [found] if isinstance(found, Tensor) else list(found)
    if outputs[0].requires_grad:
        upstream = [drawn(each.shape, 100 + seed).to(each.dtype) for seed, each in enumerate(outputs)]
        outputs += torch.autograd.grad(outputs, leaves, upstream)
    return [each.detach() for each in outputs]


def _reason(error: Exception) -> str:
    last_line = str(error).strip().rpartition("\n")[2]  # Triton's message starts with the kernel source.
    return textwrap.shorten(f"{type(error).__name__}: {last_line}", _REASON_CHARACTERS)


def _attention(shape: ModelShape, config: TrainerConfig) -> Trial:
    from executor.trainer.mcore.kernels.attention import attention

    count, size = _RUNS[-1].end, shape.head_dim
    kv_heads, group = heads_of_a_rank(
        shape.num_kv_heads // config.train_tp_size,
        shape.num_heads // shape.num_kv_heads,
        config.train_cp_size,
    )
    sizes = [(count, heads, size) for heads in (kv_heads * group, kv_heads, kv_heads)]
    sequences = Sequences(runs=_RUNS, schedule=Schedule(_RUNS, sizes[0], kv_heads, _LONG_TOKENS))

    def plain(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        seen = torch.zeros(count, count, dtype=torch.bool, device=query.device)
        for run in _RUNS:
            seen[run.first : run.end, run.first : run.end] = True
            seen[run.first : run.end, run.prompt_first : run.prompt_end] = True
        scores = torch.einsum("qhgd,khd->hgqk", query.unflatten(1, (kv_heads, group)), key) * size**-0.5
        weights = scores.masked_fill(~seen.tril(), -torch.inf).softmax(-1)
        return torch.einsum("hgqk,khd->qhgd", weights, value).flatten(1, 2)

    return Trial(attention, partial(attention, sequences=sequences, scale=None), plain, sizes)


def _weight_gradients(shape: ModelShape, config: TrainerConfig, tokens: int = _TOKENS) -> Trial:
    """Build the self-test for fused weight gradient accumulation.

    It runs through Megatron's linear layer, whose call to the kernel may change between releases.
    """
    weight_gradients.install()
    hidden, width = shape.hidden_size, shape.num_heads * shape.head_dim // config.train_tp_size

    def accumulated(inputs: Tensor, upstream: Tensor, fuses: bool) -> Tensor:
        weight: Any = inputs.new_zeros(hidden, width).requires_grad_()
        weight.main_grad = torch.ones_like(weight, dtype=torch.float32)
        output = linear_with_grad_accumulation_and_async_allreduce(inputs, weight, None, fuses, False, False)
        output.backward(upstream.detach())
        return weight.main_grad if fuses else weight.main_grad.add_(weight.grad)

    custom, plain = partial(accumulated, fuses=True), partial(accumulated, fuses=False)
    return Trial(weight_gradients.add_product, custom, plain, [(tokens, 1, width), (tokens, 1, hidden)])


def _swiglu(shape: ModelShape, config: TrainerConfig, tokens: int = _TOKENS) -> Trial:
    from executor.trainer.mcore.kernels.swiglu import swiglu

    return Trial(swiglu, swiglu, PLAIN.swiglu, [(tokens, 2 * shape.ffn_size // config.train_tp_size)])


def _split_heads(shape: ModelShape, config: TrainerConfig, tokens: int = _TOKENS) -> Trial:
    from executor.trainer.mcore.kernels.split_heads import split_heads

    size, group = shape.head_dim, shape.num_heads // shape.num_kv_heads
    angles = drawn((tokens, size // 2), seed=50)
    cos, sin = angles.cos(), angles.sin()

    def call(kernel: Any, qkv: Tensor, query_norm: Any = None, key_norm: Any = None) -> Any:
        return kernel(qkv, cos, sin, query_norm=query_norm, key_norm=key_norm, eps=shape.norm_epsilon)

    sizes: list[Any] = [(tokens, shape.num_kv_heads // config.train_tp_size, group + 2, size)]
    if shape.qk_norm:
        sizes += [(size,), (size,)]
    return Trial(split_heads, partial(call, split_heads), partial(call, PLAIN.split_heads), sizes)


def _add_norm(shape: ModelShape, config: TrainerConfig, tokens: int = _TOKENS) -> Trial:
    from executor.trainer.mcore.kernels.add_norm import add_norm

    def plain(stream: Tensor, branch: Tensor | None, weight: Tensor, eps: float) -> Any:
        total = stream if branch is None else stream + branch
        return total, functional.rms_norm(total, weight.shape, weight, eps)

    def as_in_a_layer(kernel: Any, stream: Tensor, weight: Tensor) -> Any:
        stream, branch = kernel(stream, None, weight, shape.norm_epsilon)
        return kernel(stream, branch, weight, shape.norm_epsilon)

    sizes = [(tokens, 1, shape.hidden_size), (shape.hidden_size,)]
    return Trial(add_norm, partial(as_in_a_layer, add_norm), partial(as_in_a_layer, plain), sizes)


TRIALS: Final[dict[str, Callable[..., Trial]]] = {
    "attention": _attention,
    "weight_gradients": _weight_gradients,
    "swiglu": _swiglu,
    "split_heads": _split_heads,
    "add_norm": _add_norm,
}
"""The self-test builders, keyed by field name in `Kernels`."""

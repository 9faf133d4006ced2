"""Custom GPU kernels for the Megatron backend.

Modules that need Triton are imported only by their kernel's startup check. No kernel recompiles for a new
token count, and all support tensors above 2^31 elements.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from executor.trainer.common import kernels as plain


@dataclass(frozen=True, slots=True)
class Kernels:
    """The kernel implementations that a model's layers call. The defaults select plain PyTorch."""

    attention: Callable[..., Any] | None = None
    weight_gradients: Callable[..., Any] | None = None
    swiglu: Callable[..., Any] = plain.swiglu
    split_heads: Callable[..., Any] = plain.split_heads
    add_norm: Callable[..., Any] | None = None


PLAIN: Final = Kernels()

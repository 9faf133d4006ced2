"""The Megatron backend's custom GPU kernels. A file that holds one imports Triton, so only its trial imports it.

No kernel is compiled again for another number of tokens, and each takes tensors of more than 2^31 elements.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from executor.trainer._common import kernels as plain


@dataclass(frozen=True, slots=True)
class Kernels:
    """What a model's layers call. Each default stands for the plain path."""

    attention: Callable[..., Any] | None = None
    weight_gradients: Callable[..., Any] | None = None
    swiglu: Callable[..., Any] = plain.swiglu
    split_heads: Callable[..., Any] = plain.split_heads
    add_norm: Callable[..., Any] | None = None


PLAIN: Final = Kernels()

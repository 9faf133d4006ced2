"""Streaming of weights directly into a vLLM model's parameters, without materializing large tensors.

vLLM's reload rebuilds each module in order to quantize or repack it. Modules that use unprocessed weights are
hidden from that step. Their loaders still decide the destinations: they get a placeholder for each large
tensor, and their copies are deferred until its bytes arrive.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from executor.trainer._byte_stream import PIECES_PER_BUCKET, ByteReader, unpack

_PLAIN_METHODS: Final = ("UnquantizedLinearMethod", "UnquantizedEmbeddingMethod")
_PLAIN_EXPERT_KERNELS: Final = ("TRITON", "BATCHED_TRITON")


@contextmanager
def loading_in_place(model: Any) -> Iterator[set[int]]:
    """Hide the modules whose weights need no post-processing from vLLM's reload.

    Yield the storage addresses of their parameters, which can be loaded in place.
    """
    modules = list(model.modules())
    plain = set(filter(_can_load_in_place, modules))
    model.modules = lambda *_, **__: (each for each in modules if each not in plain)
    try:
        yield {_address(each) for module in plain for each in module.parameters(recurse=False)}
    finally:
        del model.modules


def _can_load_in_place(module: Any) -> bool:
    """Return whether vLLM's own loaders fill this module, and nothing processes its weights afterwards."""
    method = getattr(module, "quant_method", None)
    if type(method).__name__ == "UnquantizedFusedMoEMethod":
        kernel = getattr(method, "unquantized_backend", None)
        is_unprocessed = getattr(kernel, "name", "") in _PLAIN_EXPERT_KERNELS
    else:
        is_packed = (
            getattr(module, "cpu_linear", torch.nn.functional.linear) is not torch.nn.functional.linear
        )
        # CPUs also pack convolution weights.
        is_convolution = any(each.ndim > 2 for each in module.parameters(False))
        is_unprocessed = type(method).__name__ in _PLAIN_METHODS and not (is_packed or is_convolution)
    loaders = (getattr(each, "weight_loader", None) for each in module.parameters(False) if each.ndim > 1)
    return is_unprocessed and all(hasattr(loader, "__self__") for loader in loaders)


def arriving_weights(
    weights: Iterable[tuple[str, str, Sequence[int]]],
    buffer: Tensor,
    refill: Callable[[], None],
    targets: set[int],
) -> Iterator[tuple[str, Tensor]]:
    """Yield the named weights streamed through `buffer`, with lazy placeholders for large ones.

    Args:
        targets: The parameter addresses from `loading_in_place`. If empty, this is just `unpack`.
    """
    if not targets:
        yield from unpack(weights, buffer, refill)
        return
    reader, whole_bytes = ByteReader(buffer, refill), len(buffer) // PIECES_PER_BUCKET
    for name, dtype, shape in weights:
        like = torch.empty(shape, dtype=getattr(torch, dtype), device="meta")
        if like.nbytes <= whole_bytes:
            yield name, reader.whole(like)
        else:
            weight = _IncomingWeight(name, like, reader, targets)
            yield name, _Placeholder(weight, like)
            weight.finish()


class _IncomingWeight:
    """A weight whose bytes are next in the stream.

    Attributes:
        copies: The deferred copies, as (destination, view of the weight) pairs.
    """

    def __init__(self, name: str, like: Tensor, reader: ByteReader, targets: set[int]) -> None:
        self.name, self.like, self.reader, self.targets = name, like, reader, targets
        self.copies: list[tuple[Tensor, Tensor]] = []
        self._whole: Tensor | None = None
        self._has_passed = False

    def whole(self) -> Tensor:
        """Materialize the full weight, for a loader that computes on it or keeps it."""
        if self._has_passed:
            raise RuntimeError(f"vLLM read {self.name} again after loading it; set weight_sync.mode to disk")
        whole = self._whole = self.reader.whole(self.like) if self._whole is None else self._whole
        self._copy([whole.view(-1)])
        return whole

    def is_deferred(self, target: Tensor, view: Tensor) -> bool:
        """Return whether a copy of `view` into `target` can wait for `finish`."""
        is_waiting = self._whole is None and not self._has_passed and not isinstance(target, _Placeholder)
        return is_waiting and target.shape == view.shape and _address(target) in self.targets

    def finish(self) -> None:
        """Consume the weight's bytes from the stream, and perform the deferred copies.

        An unused weight is materialized, because a loader may still use it later.
        """
        if self.copies:
            self._copy(part.view(self.like.dtype) for part in self.reader.parts(self.like.nbytes))
            self._has_passed = True
        else:
            self.whole()

    def _copy(self, parts: Iterable[Tensor]) -> None:
        start = 0
        for part in parts:
            for target, view in self.copies:
                _copy_overlap(target, view, part, start)
            start += len(part)
        self.copies.clear()


def _copy_overlap(target: Tensor, view: Tensor, part: Tensor, start: int) -> None:
    """Copy into `target` those elements of a weight's `view` that lie in the received chunk `part`.

    `part` contains the flattened weight from element `start` onward.
    """
    first = int(view.storage_offset()) - start
    last = first + sum((size - 1) * stride for size, stride in zip(view.shape, view.stride(), strict=True))
    if last < 0 or first >= len(part) or not view.numel():
        return
    if first >= 0 and last < len(part):
        target.data.copy_(part.as_strided(view.shape, view.stride(), part.storage_offset() + first))
        return
    outer = max((dim for dim in range(view.ndim) if view.shape[dim] > 1), key=view.stride)
    for halves in zip(target.data.chunk(2, outer), view.chunk(2, outer), strict=True):
        _copy_overlap(*halves, part, start)


class _Placeholder(Tensor):
    """A lazy view of a weight that has not yet been read from the stream.

    Any operation except another view or a copy into a target parameter materializes the weight.
    """

    weight: _IncomingWeight
    like: Tensor
    __torch_function__: Any = torch._C._disabled_torch_function_impl

    def __new__(cls, weight: _IncomingWeight, like: Tensor) -> "_Placeholder":
        make: Any = Tensor._make_wrapper_subclass
        self = make(
            cls,
            like.shape,
            like.stride(),
            like.storage_offset(),
            dtype=like.dtype,
            device=weight.reader.device,
        )
        self.weight, self.like = weight, like
        return self

    def read(self) -> Tensor:
        return self.weight.whole().as_strided(self.shape, self.like.stride(), self.like.storage_offset())

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if _is_view(func) and isinstance(args[0], cls):
            views = func(args[0].like, *args[1:], **kwargs)
            return tree_map_only(Tensor, lambda view: cls(args[0].weight, view), views)
        source = args[1] if func is torch.ops.aten.copy_.default else None
        if isinstance(source, cls) and source.weight.is_deferred(args[0], source.like):
            source.weight.copies.append((args[0], source.like))
            return args[0]
        args, kwargs = tree_map_only(cls, cls.read, (args, kwargs))
        return func(*args, **kwargs)


def _is_view(func: Any) -> bool:
    """Return whether an operator changes only sizes, strides and offset."""
    views = (
        *("alias", "chunk", "detach", "narrow", "permute", "select", "slice", "split", "split_with_sizes"),
        *("squeeze", "t", "transpose", "unbind", "unsqueeze", "view"),
    )
    return func.overloadpacket.__name__ in views and func is not torch.ops.aten.view.dtype


def _address(tensor: Tensor) -> int:
    return -1 if tensor.is_meta else tensor.untyped_storage().data_ptr()

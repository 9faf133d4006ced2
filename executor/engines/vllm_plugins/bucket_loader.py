"""The engine side of colocated weight sync, whose protocol `executor.trainer.colocation.bucket_sender` describes.

Weights stream directly into the model's parameters, to avoid materializing large tensors. vLLM's weight reload
rebuilds each module in order to quantize or repack it. Modules that need neither skip the rebuild. vLLM's weight
loaders get a placeholder for each large tensor, and still decide where it goes. The copies that they request run
when the tensor's bytes arrive.
"""

# pyright: reportMissingImports=false

import json
import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from executor.trainer.byte_stream import PIECES_PER_BUCKET, ByteReader, unpack
from executor.trainer.colocation.bucket_sender import mapped

_PLAIN_METHODS: Final = ("UnquantizedLinearMethod", "UnquantizedEmbeddingMethod")
_PLAIN_EXPERT_KERNELS: Final = ("TRITON", "BATCHED_TRITON")


class BucketLoader:
    """A vLLM worker mixin that loads weights from a colocated trainer through a shared buffer.

    Methods are called through /collective_rpc, and return `{"error": why}` or `{}`.
    """

    _libra_handover: tuple[ExitStack, socket.socket, Tensor] | None = None

    def libra_open_handover(self: Any, handles: str) -> dict[str, str]:
        """Connect to the trainer rank on this worker's device, and map its weight buffer.

        `handles` is a JSON list with one buffer handle per worker.
        """
        self.libra_close_handover()
        handle = json.loads(handles)[device_index(self)]
        with ExitStack() as stack:
            try:
                trainer = stack.enter_context(socket.socket(socket.AF_UNIX))
                trainer.connect(f"\0{handle['socket']}")
                trainer.sendall(handle["token"].encode())
                buffer = stack.enter_context(mapped(handle, self.device))
            except OSError as error:
                return {"error": str(error)}
            self._libra_handover = stack.pop_all(), trainer, buffer
        return {}

    def libra_load_handover(self: Any, weights: str) -> dict[str, str]:
        """Load the weights as the trainer streams them, then close the connection.

        `weights` is the JSON description from `BucketSender.open`.
        """
        stack, trainer, buffer = self._libra_handover
        self._libra_handover, num_read = None, 0

        def refill() -> None:
            nonlocal num_read
            if num_read:
                if buffer.is_cuda:
                    torch.cuda.synchronize(buffer.device)  # The copies out of the buffer are asynchronous.
                trainer.sendall(b"r")
            if not trainer.recv(1):
                raise ConnectionError("the trainer ended the handover")
            num_read += 1

        with stack, trainer.dup() as ack_socket, loading_in_place(self.get_model()) as targets:
            self.reload_weights(
                weights_iterator=arriving_weights(json.loads(weights), buffer, refill, targets)
            )
            stack.close()  # Unmap first: the trainer frees the buffer after the last acknowledgement.
            ack_socket.sendall(b"r")
        return self.libra_empty_cache()

    def libra_close_handover(self: Any) -> dict[str, str]:
        """Cancel a weight transfer that was opened but not started, releasing its socket and buffer."""
        opened, self._libra_handover = self._libra_handover, None
        if opened is not None:
            opened[0].close()
        return {}

    def libra_empty_cache(self: Any) -> dict[str, str]:
        """Free torch's cached GPU memory after a weight load, to make room for the KV cache.

        The KV cache is mapped outside torch's allocator, so it cannot reuse that memory.
        """
        if self.device.type == "cuda":
            torch.cuda.empty_cache()
        return {}


def device_index(worker: Any) -> int:
    """Return the index of a worker's device within its engine.

    `worker.rank` alone counts only within one data-parallel rank.
    """
    parallel = getattr(worker, "parallel_config", None)
    if parallel is None:
        return worker.rank
    return parallel.data_parallel_index * parallel.world_size + worker.rank


@contextmanager
def loading_in_place(model: Any) -> Iterator[set[int]]:
    """Make vLLM's weight reload skip rebuilding the modules that need no quantizing or repacking.

    Yield the storage addresses of those modules' parameters, which can be overwritten in place.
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
    """Yield (name, tensor) for each weight that the trainer streams through `buffer`.

    Large weights are lazy placeholders, so that their bytes can go straight into the model's parameters.

    Args:
        targets: The addresses of the parameters that can be overwritten in place. If empty, no placeholders
            are used.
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
    """A large weight tensor that is about to be received from the trainer.

    Attributes:
        copies: The copies to perform when its bytes arrive, as (destination, view of the weight) pairs.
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
        """Return whether copying this weight's `view` into `target` can wait until the bytes arrive."""
        is_waiting = self._whole is None and not self._has_passed and not isinstance(target, _Placeholder)
        return is_waiting and target.shape == view.shape and _address(target) in self.targets

    def finish(self) -> None:
        """Receive the weight's bytes, and copy them to the parameters that are waiting for them.

        If none is waiting, keep the full tensor, because a vLLM weight loader may still use it later.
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
    """Fill the elements of `target` whose values lie in one received piece of a weight.

    Args:
        view: The slice of the weight that belongs in `target`.
        part: The received piece, which begins at element `start` of the flattened weight.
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
    """A lazy view of a weight tensor whose bytes have not yet been received from the trainer.

    Further views, and copies into model parameters, stay lazy. Any other operation reads the full tensor.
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

"""Patches that let Megatron-Core run on a machine without GPUs.

The patches leave Megatron's arithmetic unchanged, and are skipped if CUDA is available.
"""

import contextlib
import importlib
from collections.abc import Iterator
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from executor.system.importing import without_module

_CPU = torch.device("cpu")


def install() -> bool:
    """Patch torch and Megatron to run on the CPU and return True, or return False if CUDA is available.

    The tensor redirection is thread-local, so call this in each thread that runs Megatron, before building
    anything.
    """
    if torch.cuda.is_available():
        return False
    cuda: Any = torch.cuda
    cuda.current_device = lambda: _CPU
    cuda.synchronize = lambda *_: None
    cuda.manual_seed = lambda *_: None
    # This must be a class, because transformers uses it in annotations.
    cuda.Stream = cuda.current_stream = _NoStream
    cuda.nvtx.range_push = lambda *_: None
    cuda.nvtx.range_pop = lambda *_: None
    _CudaToCpuMode().__enter__()
    # Megatron decorates functions with `torch.compile`, also in modules that it imports later. That and wandb are
    # unused here, and would double its import time.
    torch.compile = _uncompiled
    with without_module("wandb"):
        importlib.import_module("megatron.core")
    _install_rng_tracker()
    _adapt_moe_dispatcher()
    _share_equal_groups()
    return True


def _uncompiled(function: Any = None, **options: Any) -> Any:
    """Act as a no-op `torch.compile`, in both its direct and its decorator-with-options form."""
    return _uncompiled if function is None else function


class _NoStream:
    """A no-op CUDA stream, since CPU operations are synchronous."""

    def __init__(self, *_: object, **__: object) -> None: ...

    def wait_stream(self, stream: object) -> None: ...

    def wait_event(self, event: object) -> None: ...

    def synchronize(self) -> None: ...

    def record_event(self) -> "_NoStream":
        return self


class _CudaToCpuMode(TorchFunctionMode):
    """A torch function mode that maps `device="cuda"` to the CPU and makes `.cuda()` a no-op."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is torch.Tensor.cuda:
            return args[0]
        if func is torch.Tensor.type and len(args) == 1 and not kwargs:
            # Megatron's optimizers assert on this string. This is the only place where a tensor's type is
            # faked.
            return func(*args).replace("torch.", "torch.cuda.", 1)
        if _is_gpu(kwargs.get("device")):
            kwargs = {**kwargs, "device": _CPU}
        if func is torch.Tensor.to and any(_is_gpu(arg) for arg in args[1:]):
            args = tuple(_CPU if _is_gpu(arg) else arg for arg in args)
        return func(*args, **kwargs)


def _is_gpu(device: Any) -> bool:
    if isinstance(device, str):
        return device.startswith("cuda")
    return isinstance(device, torch.device) and device.type == "cuda"


def _adapt_moe_dispatcher() -> None:
    """Patch Megatron's MoE token dispatcher to work on the CPU.

    Unpatched, it converts split sizes to NumPy only for GPU tensors. It also gathers unequal sizes, which
    gloo cannot do.
    """
    from megatron.core import tensor_parallel
    from megatron.core.transformer.moe import token_dispatcher

    def on_host(tensor: Any, as_numpy: bool = False, record_stream: bool = False) -> Any:
        return tensor.numpy() if as_numpy and torch.is_tensor(tensor) else tensor

    def gather(rows: Any, group: Any, output_split_sizes: Any = None) -> Any:
        count = group.size()
        return tensor_parallel.all_to_all(
            group, torch.cat([rows] * count), output_split_sizes, [len(rows)] * count
        )

    def reduce_scatter(rows: Any, group: Any, input_split_sizes: Any) -> Any:
        count, own = group.size(), input_split_sizes[group.rank()]
        received = tensor_parallel.all_to_all(group, rows, [own] * count, input_split_sizes)
        return received.unflatten(0, (count, own)).sum(0)

    namespace: Any = token_dispatcher
    namespace.maybe_move_tensor_to_cpu = on_host
    namespace.gather_from_sequence_parallel_region = gather
    namespace.reduce_scatter_to_sequence_parallel_region = reduce_scatter


def _share_equal_groups() -> None:
    """Patch Megatron to reuse process groups that have the same ranks.

    Megatron creates dozens, mostly duplicates, and each gloo group runs a polling thread.
    """
    from megatron.core import parallel_state

    namespace: Any = parallel_state
    create, destroy = namespace.create_group, namespace.destroy_model_parallel
    made: dict[Any, Any] = {}

    def shared(ranks: Any = None, *arguments: Any, **settings: Any) -> Any:
        key = (torch.distributed.group.WORLD, tuple(ranks or ()))
        if key not in made:
            made[key] = create(ranks, *arguments, **settings)
        return made[key]

    def destroy_and_forget() -> None:
        made.clear()  # Megatron-Core 0.21 destroys the groups themselves.
        destroy()

    namespace.create_group, namespace.destroy_model_parallel = shared, destroy_and_forget


def _install_rng_tracker() -> None:
    """Replace Megatron's per-GPU RNG tracker with a stub.

    Random values do not matter here, because there is no dropout and weights are loaded.
    """
    from megatron.core.tensor_parallel import random as megatron_random

    class OneState(megatron_random.CudaRNGStatesTracker):
        """An RNG tracker that registers state names but stores no real state."""

        def add(self, name: str, seed: int) -> None:
            self._is_initialized = True
            self.seeds_.add(seed)
            self.states_[name] = torch.empty(0)

        @contextlib.contextmanager
        def fork(self, name: str = "") -> Iterator[None]:
            yield

    namespace: Any = megatron_random
    namespace._CUDA_RNG_STATE_TRACKER = OneState()
    namespace._CUDA_RNG_STATE_TRACKER_INITIALIZED = True
    # Recomputation saves the GPU's RNG state before a layer and restores it for the second pass.
    namespace._get_cuda_rng_state = lambda *_, **__: torch.empty(0)
    namespace._set_cuda_rng_state = lambda *_, **__: None
    # The second pass runs in this context within `backward`, where torch suspends the CPU redirection.
    namespace._fork_rng = _CudaToCpuMode

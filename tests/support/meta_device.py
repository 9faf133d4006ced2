"""Make `meta` tensors stand for CUDA's, so that code takes its GPU branches without a GPU. Host tensors stay real.

Operators check signatures, shapes, dtypes and devices, forward and backward. Collectives check what NCCL checks.
Streams and kernels are not checked, and the only values are the token counts that a MoE dispatcher reads.
"""

import contextlib
import sys
import weakref
from collections import Counter
from pathlib import Path
from unittest import mock

import torch
import torch._dynamo
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

GPU, aten = torch.device("meta"), torch.ops.aten
_TAKE_HOST_TENSORS = (aten.copy_.default, aten.index.Tensor, aten.index_put_.default)


def _renamed(device):
    return GPU if isinstance(device, (str, torch.device)) and str(device).startswith("cuda") else device


class _Names(TorchFunctionMode):
    def __torch_function__(self, func, types, args=(), kwargs=None):
        if func == torch.Tensor.data.__set__ and args[0].is_meta and args[1].is_cpu:
            # Only a CUDA tensor can take host data. A freed one is as useless to a kernel.
            args = (args[0], torch.empty_like(args[0]))
            args[1].untyped_storage().resize_(0)
        args = map(_renamed, args) if func is torch.Tensor.to else args
        return func(*args, **{name: _renamed(value) for name, value in (kwargs or {}).items()})


def _tensors(*trees):
    return [each for each in tree_leaves(trees) if isinstance(each, torch.Tensor)]


class Device(TorchDispatchMode):
    """operators: how often each ran on the device. reads: device-to-host copies, by the file that asked for them.

    top_k: of a MoE. The attribute `known` of a device tensor holds its values, where they matter.
    """

    def __init__(self):
        super().__init__()
        self.operators, self.reads, self.top_k = Counter(), Counter(), 0
        self.storages, self.peak_bytes = None, 0

    def track_memory(self):
        self.storages, self.peak_bytes = weakref.WeakKeyDictionary(), 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if DTensor in types:  # It repeats the operator on its shards, which are then checked.
            return NotImplemented
        kwargs = kwargs or {}
        tensors = _tensors(args, kwargs)
        if not any(each.is_meta for each in tensors):
            return func(*args, **kwargs)
        self.operators[func.__name__.partition(".")[0]] += 1
        if not func.is_view:
            freed = [each for each in tensors if each.numel() and not each.untyped_storage().nbytes()]
            assert not freed, f"{func} uses freed memory"
        if func.namespace == "c10d":
            return self._collective(func, args, tensors)
        if func is aten.copy_.default and args[0].is_cpu:
            return args[0].copy_(self._read(args[1]))
        if func is aten._to_copy.default and str(kwargs.get("device")) == "cpu":
            return self._read(args[0]).to(kwargs.get("dtype", args[0].dtype))
        if func is aten._local_scalar_dense.default:
            return self._read(args[0]).item()
        if func not in _TAKE_HOST_TENSORS:
            assert all(each.is_meta or not each.ndim for each in tensors), (
                f"{func} has tensors on two devices"
            )
        result = self._compute(func, args, kwargs, tensors)
        if self.storages is not None:
            self.storages |= {t.untyped_storage(): t.untyped_storage().nbytes() for t in _tensors(result)}
            self.peak_bytes = max(self.peak_bytes, sum(self.storages.values()))
        return result

    def _compute(self, func, args, kwargs, tensors):
        if func is aten.masked_select.default:  # the dispatcher lists each expert's tokens
            self._read(args[1].new_empty(()))
            return args[0].new_empty(args[1].shape[1] * self.top_k)
        result = func(*args, **kwargs)
        if func is aten.sum.dim_IntList and args[0].dtype == torch.bool and args[1] == [0]:
            # The tokens of each expert. The first gets none, and the others equally many.
            tokens, experts = args[0].shape
            result.known = (1 + torch.arange(tokens * self.top_k) % (experts - 1)).bincount(minlength=experts)
        elif all(hasattr(each, "known") for each in tensors):
            args, kwargs = tree_map_only(torch.Tensor, lambda each: each.known, (args, kwargs))
            for each, values in zip(_tensors(result), _tensors(func(*args, **kwargs)), strict=True):
                each.known = values
        return result

    def _collective(self, func, args, tensors):
        assert all(each.is_meta and each.is_contiguous() for each in tensors), f"NCCL would refuse {func}"
        if "allgather_base" in func.__name__ and hasattr(args[1], "known"):  # all ranks route alike
            copies = args[0].numel() // args[1].numel()
            args[0].known = torch.cat([args[1].known] * copies).view(args[0].shape)
        if "alltoall_base" in func.__name__:
            for tensor, splits in zip(args[:2], args[3:5], strict=True):
                assert not splits or sum(splits) == len(tensor), f"{func} has splits of another size"
        work = torch._C._distributed_c10d.FakeWork().boxed()
        return work if len(func._schema.returns) == 1 else (args[0], work)

    def _read(self, tensor):
        frame = sys._getframe()
        while not any(name in frame.f_code.co_filename for name in ("/executor/", "/megatron/")):
            frame = frame.f_back
        self.reads[Path(frame.f_code.co_filename).name] += 1
        return tensor.known if hasattr(tensor, "known") else torch.zeros(tensor.shape, dtype=tensor.dtype)


class NcclGroup:
    """Stands for the `ProcessGroupNCCL` of a link. Both sides must make the same broadcasts in the same order."""

    Options = mock.MagicMock

    def __init__(self, store, rank, size, options):
        self._store, self._rank, self._count = store, rank, 0

    def broadcast(self, tensors, options):
        (tensor,) = tensors
        assert tensor.is_meta, "NCCL would refuse a host tensor"
        dist.broadcast(tensor, 0)  # for the checks and the count of `Device`
        own, self._count = f"{tensor.dtype} {tensor.numel()} from {options.rootRank}", self._count + 1
        self._store.set(f"{self._count}/{self._rank}", own)
        other = self._store.get(f"{self._count}/{1 - self._rank}").decode()
        assert own == other, f"NCCL would hang: {own} against {other}"
        return mock.Mock()

    def get_error(self):
        return 0

    def abort(self):
        pass


def _cudnn_attention(query, key, value, attn_mask, is_causal, scale, enable_gqa=False, dropout_p=0.0):
    """The meta device would pick the math backend, so name the kernel that CUDA picks."""
    mask = attn_mask
    if "/transformers/" in sys._getframe(1).f_code.co_filename:  # The start-up check's oracle may be slow.
        return aten._scaled_dot_product_attention_math(query, key, value, enable_gqa=enable_gqa)[0]
    if query.dtype == torch.float32:
        assert not enable_gqa, "the fused kernel for float32 has no grouped heads"
        bias = None if mask is None else query.new_empty(*query.shape[:3], key.shape[2]).masked_fill(mask, 0)
        kernel = aten._scaled_dot_product_efficient_attention
        return kernel(query, key, value, bias, True, 0.0, is_causal, scale=scale)[0]
    kernel = aten._scaled_dot_product_cudnn_attention
    return kernel(query, key, value, mask, True, 0.0, is_causal, scale=scale)[0]


def install():
    """Change this process for good. Returns the `Device`, which is active in this thread."""
    torch.compile = lambda function, **_: function
    from megatron.core.tensor_parallel import random  # Megatron must be imported before CUDA is there
    from megatron.core.transformer import module

    def nothing(*_, **__):
        pass

    def no_state(*_, **__):
        return torch.empty(0)

    cuda = torch.cuda
    cuda.is_available, cuda.current_device = lambda: True, lambda: GPU
    cuda.get_device_name, cuda.max_memory_allocated = lambda _: "meta", lambda: 0
    cuda.mem_get_info = lambda: (60 * 2**30, 80 * 2**30)
    cuda.get_device_capability = lambda *_: (9, 0)
    cuda.is_current_stream_capturing = lambda: False
    cuda.init = cuda.set_device = cuda.synchronize = cuda.manual_seed = cuda.empty_cache = nothing
    cuda.set_per_process_memory_fraction = nothing
    cuda.check_error = cuda.nvtx.range_push = cuda.nvtx.range_pop = nothing
    shared = mock.Mock()
    cuda.Stream = cuda.current_stream = cuda.cudart = lambda *_, **__: shared
    cuda.stream = lambda _: contextlib.nullcontext()
    cuda.get_rng_state = random._get_cuda_rng_state = no_state
    cuda.set_rng_state = random._set_cuda_rng_state = nothing
    random._fork_rng = _Names  # recomputation runs inside `backward`, which suspends the mode
    torch.Tensor.is_cuda = property(lambda tensor: tensor.is_meta)
    torch.Tensor.cuda, torch.Tensor.pin_memory = (
        lambda tensor, *_, **__: tensor.to(GPU),
        lambda tensor: tensor,
    )
    torch.Tensor.record_stream = nothing
    torch.nn.Module.cuda = lambda module, *_: module.to(GPU)
    torch.nn.functional.scaled_dot_product_attention = _cudnn_attention
    module.float16_to_fp32 = torch.Tensor.float  # it knows only CPU and CUDA tensors
    dist.batch_isend_irecv = lambda ops: [each.op(each.tensor, each.peer, each.group) for each in ops]
    dist.ProcessGroupNCCL = NcclGroup
    _Names().__enter__()
    return Device().__enter__()

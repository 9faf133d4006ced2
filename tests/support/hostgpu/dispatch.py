"""Overrides a CUDA operator: its real host code runs with its checks, and then the CPU computes the values."""

import ctypes
import functools
import threading
import warnings

import torch

from tests.support.hostgpu.launches import CPU, bound, capture, on_host, tensors_in

_mute = ctypes.CDLL("libcudart.so.13").hostgpu_mute
_thread = threading.local()


@functools.cache
def _library(namespace):
    """An override lasts as long as its library."""
    return torch.library.Library(namespace, "IMPL")


def override(op, values=None, *, runs_host_code=True):
    """values: takes the operator's arguments on the CPU. By default it is the operator itself."""
    kernel = _Kernel(op, values, runs_host_code)
    with warnings.catch_warnings(action="ignore"):
        _library(op.namespace).impl(op, kernel, "CUDA", with_keyset=True, allow_override=True)


class _Kernel:
    def __init__(self, op, values, runs_host_code):
        self._op, self._values, self._runs_host_code = op, values, runs_host_code
        self._original = torch.library.get_kernel(op, "CUDA")

    @functools.cached_property
    def _tensor_places(self):
        arguments = enumerate(self._op._schema.arguments)
        return [i for i, each in arguments if str(each.type) == "Tensor" and not each.kwarg_only]

    @functools.cached_property
    def _written(self):
        """The first argument that the operator writes, as its place and name."""
        arguments = enumerate(self._op._schema.arguments)
        return next(
            ((i, each.name) for i, each in arguments if each.alias_info and each.alias_info.is_write), None
        )

    def __call__(self, keys, *args, **kwargs):
        given = list(tensors_in([args, list(kwargs.values())]))
        # A tensor that was made of a number, or is undefined, arrives here as no tensor.
        numbers, boxed = [i for i in self._tensor_places if not isinstance(args[i], torch.Tensor)], list(args)
        for i in numbers:
            dtype = torch.result_type(given[0], 0 if args[i] is None else args[i])
            boxed[i] = torch.ones((), dtype=dtype, device=CPU)
        if getattr(_thread, "is_in_host_code", False):
            return self._original.call_boxed(keys, *boxed, **kwargs)
        values = self._values or (self._op.overloadpacket if numbers else self._op)
        if not self._runs_host_code or self._needs_undefined(args):
            return self._without_host_code(bound(values, *args, **kwargs), given, args, kwargs)
        made = self._host_code(keys, boxed, kwargs)
        # Operators outside ATen write their results into their arguments.
        call = _filling(made if self._op.namespace == "aten" else None, given, bound(values, *args, **kwargs))
        call()
        capture(call)
        return [torch.empty(0) if each is None else each for each in made] if isinstance(made, list) else made

    def _needs_undefined(self, args):
        """Undefined sequence ends tell this host code that a batch is not packed, and Python cannot pass them."""
        return self._op is torch.ops.aten._flash_attention_backward.default and args[6] is None

    def _host_code(self, keys, args, kwargs):
        _thread.is_in_host_code = True
        _mute(True)
        try:
            return self._original.call_boxed(keys, *args, **kwargs)
        finally:
            _thread.is_in_host_code = False
            _mute(False)

    def _without_host_code(self, compute, given, args, kwargs):
        device, *others = {each.device for each in given if each.is_cuda}
        if others:
            raise RuntimeError(f"Expected all tensors to be on the same device in {self._op}")
        values = compute()
        if self._written:
            capture(compute)
            return args[0] if self._written[0] == 0 else kwargs[self._written[1]]
        made = _to_device(values, device)
        capture(_filling(made, given, compute))
        return made


def _filling(made, given, compute):
    """Return a call that copies what `compute` returns into those of `made` that are new tensors."""
    targets = [
        on_host(each)
        if isinstance(each, torch.Tensor) and not any(each is other for other in given)
        else None
        for each in _flat(made)
    ]

    def call():
        for target, value in zip(targets, _flat(compute()), strict=False):
            if target is not None and isinstance(value, torch.Tensor):
                target.copy_(value.reshape(target.shape))

    return call


def _flat(value):
    return [leaf for each in value for leaf in _flat(each)] if isinstance(value, list | tuple) else [value]


def _to_device(value, device):
    if isinstance(value, list | tuple):
        return tuple(_to_device(each, device) for each in value)
    if not isinstance(value, torch.Tensor):
        return value
    made = torch.empty_like(value, device=device)
    on_host(made).copy_(value)
    return made

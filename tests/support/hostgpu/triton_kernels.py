"""Runs Triton's kernels in its own interpreter, directly on the stand-in's memory."""

from functools import partial

import numpy as np
import torch
from triton.language import float32, tensor
from triton.language.extra import libdevice
from triton.runtime import interpreter

from tests.support.hostgpu.launches import CPU, launch, tensors_in

_LIBDEVICE = {"log1p": np.log1p, "expm1": np.expm1, "rsqrt": lambda x: 1 / np.sqrt(x)}
"""The interpreter returns None for every function of libdevice."""


def _widened(_executor, args, kwargs):
    """The interpreter cannot compute in bfloat16, so a kernel gets such tensors in float32."""

    def widen(each):
        if not (isinstance(each, torch.Tensor) and each.dtype == torch.bfloat16):
            return each
        return torch.empty_strided(each.shape, each.stride(), device=CPU).copy_(each)

    return [widen(each) for each in args], {name: widen(each) for name, each in kwargs.items()}


def _narrowed(_executor, args, wide_args, kwargs, wide_kwargs):
    for each, wide in zip((*args, *kwargs.values()), (*wide_args, *wide_kwargs.values()), strict=True):
        if each is not wide:
            each.copy_(wide)


def _elementwise(function, x):
    return tensor(interpreter.TensorHandle(function(x.handle.data), x.handle.dtype), x.type)


def _converted(convert, argument):
    """A compiled kernel gets a float as a tensor, and the interpreter would leave it a float."""
    if isinstance(argument, float):
        return tensor(interpreter.TensorHandle(np.array([argument], np.float32), float32), float32)
    return convert(argument)


def install():
    executor = interpreter.GridExecutor
    interpret = executor.__call__

    def call(self, *args, **kwargs):
        given = tensors_in([args, list(kwargs.values())])
        if any(each.numel() and not (each.is_cuda or each.is_pinned()) for each in given):
            raise ValueError("Pointer argument cannot be accessed from Triton (cpu tensor?)")
        launch(interpret, self, *args, **kwargs)

    executor.__call__, executor._init_args_hst, executor._restore_args_dev = call, _widened, _narrowed
    interpreter.interpreter_builder.options = interpreter.InterpreterOptions(sanitize_overflow=False)
    interpreter._implicit_cvt = partial(_converted, interpreter._implicit_cvt)
    for name, function in _LIBDEVICE.items():
        setattr(libdevice, name, partial(_elementwise, function))

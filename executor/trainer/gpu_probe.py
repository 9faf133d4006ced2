"""A check that this Python interpreter can train on a GPU.

Usage: `python -m executor.trainer.gpu_probe [FSDP_MODEL]`, which prints its result after `trainer: `. The
`check` command runs it on each node that the run uses, and each GPU rank calls `check_gpu` at startup.
"""

import re
import sys
import textwrap
from typing import Final

import torch

from executor.trainer.common import kernels
from executor.trainer.models.fast_kernels import missing_kernels
from libra.core.errors import UserError

_REASON_CHARACTERS: Final = 200
_OLD_DRIVER: Final = re.compile(r"driver on your system is too old|driver version is insufficient", re.I)


def check_gpu(index: int) -> str:
    """Select a GPU, run an eager and a compiled kernel on it, and return a summary.

    The compiled kernel is skipped if compilation is disabled.

    Raises:
        UserError: If CUDA or the compiler does not work.
    """
    try:
        torch.cuda.init()  # Unlike `is_available`, this reports what is wrong.
        torch.cuda.set_device(index)
        torch.ones(2, device="cuda").sum().item()
    except Exception as error:
        raise UserError(
            f"executor.trainer_python: torch {torch.__version__} of {sys.executable} has no working CUDA "
            f"({_reason(error)}); {_remedy(error)}"
        ) from None
    found = f"torch {torch.__version__} runs on {torch.cuda.get_device_name(index)}"
    if not kernels.is_compiling():
        return f"{found}, without fused kernels because compilation is switched off"
    check_compiler("cuda")
    return f"{found} and compiles fused kernels"


def check_compiler(device: str) -> None:
    """Compile and run a small kernel, raising UserError if that fails."""
    try:
        torch.compile(lambda values: values.square().sin())(torch.ones(8, device=device)).sum().item()
    except Exception as error:
        raise UserError(
            f"executor.trainer_python: {sys.executable} cannot compile the trainer's kernels ({_reason(error)}); "
            "install a C compiler and Python's headers (Python.h), or export TORCH_COMPILE_DISABLE=1"
        ) from None


def _remedy(error: Exception) -> str:
    """Return advice for fixing a CUDA initialization error.

    Another torch build would not help with an old driver, since vLLM needs the same CUDA version.
    """
    if not (torch.version.cuda and _OLD_DRIVER.search(str(error))):
        return "check the driver with nvidia-smi, and use the Python of `make install-gpu`"
    cuda = torch.version.cuda
    return (
        f"torch and vLLM need a driver for CUDA {cuda}. Update it or, on data center GPUs, run `conda create -p DIR "
        f"-c conda-forge 'cuda-compat>={cuda}'` and export LD_LIBRARY_PATH=DIR/cuda-compat:$LD_LIBRARY_PATH"
    )


def _reason(error: Exception) -> str:
    lines = str(getattr(error, "inner_exception", error)).strip().splitlines()
    return textwrap.shorten(lines[0], _REASON_CHARACTERS) if lines else type(error).__name__


if __name__ == "__main__":
    try:
        said = [check_gpu(0), *(note for folder in sys.argv[1:] for note in missing_kernels(folder))]
        sys.stdout.write(f"trainer: {', but '.join(said)}\n")
    except UserError as refusal:
        sys.exit(f"trainer: {refusal}")

"""Builds the stand-in libraries with gcc, from the headers that pip installed beside torch."""

import os
import re
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
_RUNTIME = "libcudart.so.13"
_PRELOADED = (_RUNTIME, "libcuda.so.1", "libcublas.so.13", "libcublasLt.so.13", "libnccl.so.2")
_VARIABLES = {
    "TRITON_INTERPRET": "1",
    "TORCH_COMPILE_DISABLE": "1",
    "TORCHDYNAMO_DISABLE": "1",
    "VLLM_USE_DEEP_GEMM": "0",  # It compiles its kernels.
    "VLLM_USE_FUSED_MOE_GROUPED_TOPK": "0",  # vLLM then routes with torch's operators.
    "VLLM_ALLREDUCE_USE_SYMM_MEM": "0",  # This all-reduce is a kernel.
    "VLLM_WORKER_MULTIPROC_METHOD": "fork",  # A spawned worker would import vLLM again.
    "PYTORCH_NVML_BASED_CUDA_CHECK": "1",  # Asking the runtime would forbid CUDA in forks.
    "OMP_NUM_THREADS": "1",
}


def _exported(library):
    table = subprocess.check_output(["nm", "--dynamic", "--defined-only", library], text=True)
    return set(re.findall(r" [TW] (\w+)", table))


def build(venv, out):
    """Build into `out` for the packages in `venv`, and return the variables that give a process the GPUs.

    A function that the sources lack returns success.
    """
    (nvidia,) = Path(venv).glob("lib/*/site-packages/nvidia")
    headers = nvidia / "cu13/include"

    def link(name, functions, *sources):
        defaults = out / f"{name}.c"
        defaults.write_text(
            "".join(f"__attribute__((weak)) int {each}() {{ return 0; }}\n" for each in functions)
        )
        flags = [
            "-O2",
            "-std=gnu11",
            "-D_GNU_SOURCE",
            "-shared",
            "-fPIC",
            f"-I{headers}",
            f"-I{nvidia}/nccl/include",
        ]
        linker = f"-Wl,-soname,{name},--default-symver,--no-as-needed,-rpath,{out}"
        subprocess.run(["gcc", *flags, linker, defaults, *sources, "-o", out / name], check=True)

    def replace(name, *sources):
        link(name, _exported(next(nvidia.rglob(name))), *sources)

    # The runtime's library holds the driver and NVML too, because they share its state.
    replace(_RUNTIME, *(HERE / "c" / name for name in ("device.c", "runtime.c", "driver.c")))
    declared = subprocess.check_output(["gcc", "-E", headers / "cuda.h"], text=True)
    driver = set(re.findall(r"CUresult\s+(cu\w+)\s*\(", declared))
    link("libcuda.so.1", driver - _exported(out / _RUNTIME), out / _RUNTIME)
    link("libnvidia-ml.so.1", (), out / _RUNTIME)
    replace("libcublas.so.13", HERE / "c/cublas.c")
    replace("libcublasLt.so.13", HERE / "c/cublas.c")
    replace("libnccl.so.2", HERE / "c/nccl.c", out / _RUNTIME)
    (out / "libcuda.so").symlink_to("libcuda.so.1")
    (out / "nvidia-smi").write_text(f'#!/bin/sh\nexec "{sys.executable}" -IS "{HERE}/nvidia_smi.py" "$@"\n')
    (out / "nvidia-smi").chmod(0o755)
    (out / "state").mkdir()
    return _VARIABLES | {
        "HOSTGPU_DIR": str(out / "state"),
        "PATH": f"{out}:{os.environ['PATH']}",
        "LD_LIBRARY_PATH": str(out),
        "LD_PRELOAD": " ".join(str(out / name) for name in _PRELOADED),
        "TRITON_LIBCUDA_PATH": str(out),
        # With a CUDA toolkit, FlashInfer would download and compile kernels, which have no values here.
        "CUDA_HOME": str(out),
        "FLASHINFER_NO_DOWNLOAD": "1",
        "PYTHONPATH": f"{HERE / 'site'}:{HERE.parents[2]}",
    }

"""Answers `nvidia-smi -L` and `nvidia-smi --query-gpu=... --format=csv,noheader,nounits`."""

import ctypes
import sys

runtime = ctypes.CDLL("libcudart.so.13")
runtime.hostgpu_used.restype = ctypes.c_size_t
for gpu in range(runtime.hostgpu_count()):
    row = {"index": gpu, "uuid": f"GPU-00000000-0000-0000-0000-{gpu:012x}", "name": "NVIDIA H200"}
    row |= {
        "count": runtime.hostgpu_count(),
        "memory.total": 143771,
        "memory.used": runtime.hostgpu_used(gpu) >> 20,
    }
    if sys.argv[1] == "-L":
        print("GPU {index}: {name} (UUID: {uuid})".format_map(row))
    else:
        print(*(row[key] for key in sys.argv[1].removeprefix("--query-gpu=").split(",")), sep=", ")

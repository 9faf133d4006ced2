"""What the trainer's stand-alone benchmarks share: their arguments, their results and their clocks."""

# pyright: reportMissingImports=false

import argparse
import faulthandler
import json
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from benchmarks.gpu.train_step import find_device
from libra.system import atomic

DEVICE: Final = "cuda" if torch.cuda.is_available() else "cpu"
_SLOW_S: Final = 100
_REPEATS: Final = 4


def parser_of(description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the arguments that all of them take."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--out", type=Path, required=True, help="the JSON file to write")
    parser.add_argument(
        "--tiny", action="store_true", help="use small sizes, to try the script without a GPU"
    )
    return parser


class Results:
    """Prints each row with its time since the start, and writes the file again, so that a time limit loses none."""

    def __init__(self, path: Path, **facts: Any) -> None:
        device = find_device()
        self._path, self._began_s = path, time.perf_counter()
        self._all = {"device": device.name, "versions": device.versions, **facts, "rows": []}
        path.parent.mkdir(parents=True, exist_ok=True)
        faulthandler.dump_traceback_later(_SLOW_S)  # A slow run says where it is, and goes on.

    def add(self, **row: Any) -> None:
        row["at_s"] = round(time.perf_counter() - self._began_s, 1)
        self._all["rows"].append(row)
        atomic.write_file(self._path, json.dumps(self._all, indent=2) + "\n")
        print(json.dumps(row), flush=True)


def elapsed_s(work: Callable[[], object]) -> float:
    """Return the time of one call, until the GPU has finished it."""
    torch.cuda.synchronize()
    began_s = time.perf_counter()
    work()
    torch.cuda.synchronize()
    return time.perf_counter() - began_s


def fastest_ms(work: Callable[[], object], calls: int = 1) -> float:
    """Return the least time of a call. Several `calls` in a row let the host launch ahead, as in a model."""

    def in_a_row() -> None:
        for _ in range(calls):
            work()

    return round(1e3 * min(elapsed_s(in_a_row) for _ in range(_REPEATS)) / calls, 3)


def both_passes(function: Callable[..., Any], sizes: Sequence[Sequence[int]]) -> Callable[[], list[Tensor]]:
    """Return a call that gives the function's outputs and gradients, for the same random inputs each time."""
    torch.manual_seed(0)
    inputs = [torch.randn(*size, device=DEVICE).bfloat16().requires_grad_() for size in sizes]
    upstream: list[Tensor] = []

    def run() -> list[Tensor]:
        found = function(*inputs)
        outputs = [found] if isinstance(found, Tensor) else list(found)
        if not outputs[0].requires_grad:
            return outputs
        if not upstream:
            upstream.extend(torch.randn_like(each) for each in outputs)
        return [*outputs, *torch.autograd.grad(outputs, inputs, upstream)]

    return run

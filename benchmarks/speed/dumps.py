"""How reading saved rollouts scales: `python -m benchmarks.speed.dumps [--rows 1280] [--gate]`.

Each trainer's form is read with so many rollouts and with ten times as many. Time is the CPU time of reading, the
better of two tries, and memory is the peak of what Python, NumPy and Arrow allocate meanwhile.
"""

import argparse
import gc
import os
import random
import sys
import tempfile
import time
import tracemalloc
from pathlib import Path
from typing import Any, Final

import pyarrow as pa

from libra.workloads.check import check_trace
from tests.support.saved_rollouts import WITH_COUNTS, WITH_TEXT, Sample

MAX_RATIO: Final = 11.0
_GROUP_SIZE: Final = 8
_STEP_SIZE: Final = 128


def job(num_rows: int) -> list[Sample]:
    """Return rollouts of one or two turns."""
    rng, samples = random.Random(0), []
    for row in range(num_rows):
        spans = [rng.randint(20, 100) for _ in range(rng.choice([1, 3]))]
        group = row // _GROUP_SIZE
        samples.append(
            Sample(1 + row // _STEP_SIZE, group, group % 64, row % _GROUP_SIZE, 30, spans, row % 2)
        )
    return samples


def cpu_s(folder: Path) -> float:
    """Return the CPU time of reading a folder."""
    began_s = time.process_time()
    check_trace(folder)
    return time.process_time() - began_s


def peak_mib(folder: Path) -> float:
    """Return the peak memory of reading a folder."""
    gc.collect()  # This empties Python's free lists, whose reuse is not traced, and would flatter a small folder.
    usual = pa.default_memory_pool()
    counted = pa.proxy_memory_pool(usual)
    pa.set_memory_pool(counted)
    tracemalloc.start()
    try:
        check_trace(folder)
        return (tracemalloc.get_traced_memory()[1] + counted.max_memory()) / 2**20
    finally:
        tracemalloc.stop()
        pa.set_memory_pool(usual)
        _POOLS.append(counted)


_POOLS: Final[list[Any]] = []
"""A pool must outlive what it has allocated."""


def main() -> int:
    """Print each form's figures."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rows", type=int, default=1280)
    parser.add_argument(
        "--gate", action="store_true", help=f"fail above {MAX_RATIO:g} times the time or memory"
    )
    args, worst = parser.parse_args(), 0.0
    os.environ["LIBRA_CACHE_DIR"] = os.devnull  # No record can be kept there, so every try parses.
    for save in (*WITH_COUNTS, *WITH_TEXT):
        with tempfile.TemporaryDirectory() as small, tempfile.TemporaryDirectory() as large:
            folders = Path(small), Path(large)
            save(folders[0], job(args.rows))
            save(folders[1], job(10 * args.rows))
            # The small one is read ten times, so that both are timed for equally long.
            short_s = min(sum(cpu_s(folders[0]) for _ in range(10)) / 10 for _ in range(2))
            long_s = min(cpu_s(folders[1]) for _ in range(2))
            small_mib, large_mib = map(peak_mib, folders)
        print(
            f"{save.__name__:18s} {long_s:5.2f} s ({long_s / short_s:4.1f} x)  "
            f"{large_mib:5.1f} MiB ({large_mib / small_mib:4.1f} x)",
            flush=True,
        )
        worst = max(worst, long_s / short_s, large_mib / small_mib)
    return int(args.gate and worst > MAX_RATIO)


if __name__ == "__main__":
    sys.exit(main())

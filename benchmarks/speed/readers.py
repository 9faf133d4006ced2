"""The readers of users' files: their growth with ten times the input, and the cost of refusing a huge record.

    python -m benchmarks.speed.readers [--gate]

Each measurement is a whole `libra check`, imports included.
"""

import argparse
import gzip
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

MAX_GROWTH: Final = 12.0
MAX_REFUSAL_S: Final = 2.0
MAX_REFUSAL_MB: Final = 500
REPEATED_TAGS: Final = (
    *("<tool_response>", "<information>", "<result>x</result>, >", "```output", "<think>", "<function="),
    *("<tool_call>{", "\nUser:", "\nassistant\n", "\nMy previous action is invalid."),
)
_ROW: Final = b'{"prompt_id": 0, "prompt_tokens": 10, "output_tokens": 20, "note": '
_CSV: Final = b"prompt_id,prompt_tokens,output_tokens,note\n0,10,20,"


class Oversized(NamedTuple):
    """A file that begins with `start`, and then repeats `piece` for `megabytes` on its `line`."""

    start: bytes
    piece: bytes
    line: int
    megabytes: int = 400


BEYOND_LIMITS: Final = {
    "line.jsonl": Oversized(_ROW + b"0}\n" + _ROW + b'"', b"a", 2),
    "values.jsonl": Oversized(_ROW + b"0}\n" + _ROW + b"[", b"0,", 2),
    "depth.jsonl": Oversized(_ROW + b"0}\n" + _ROW + b"[" * 400 + b"]" * 400 + b"}\n", b"", 2, 0),
    "item.json": Oversized(b"[\n" + _ROW + b'"', b"a", 2),
    "values.json": Oversized(b"[\n" + _ROW + b"[", b"0,", 2),
    "depth.json": Oversized(b"[\n" + _ROW, b"[", 2),
    "cell.csv": Oversized(_CSV, b"a", 2),
    "cells.csv": Oversized(_CSV, b",", 2),
    "quote.csv": Oversized(_CSV + b'"', b"a" * 999 + b"\n", 2),
    "lines.csv": Oversized(_CSV + b'"', b"a\n", 2),
    "header.csv": Oversized(b"", b"a", 1),
    "columns.csv": Oversized(b"", b"a,", 1),
}


def write_beyond_limit(folder: Path, name: str) -> Path:
    """Write a gzip file of under 1 MB that exceeds one limit."""
    start, piece, _, megabytes = BEYOND_LIMITS[name]
    member = gzip.compress(piece * (10**6 // max(1, len(piece))))
    (path := folder / f"{name}.gz").write_bytes(gzip.compress(start) + member * megabytes)
    return path


def _rollouts(count: int) -> list[dict[str, int]]:
    return [
        {"prompt_id": i // 8, "prompt_tokens": 100 + i % 97, "output_tokens": 1 + i % 900}
        for i in range(count)
    ]


def _lines(rows: list[dict[str, int]] | list[dict[str, object]]) -> bytes:
    return "".join(json.dumps(row) + "\n" for row in rows).encode()


def _csv(count: int) -> bytes:
    rows = (",".join(map(str, row.values())) for row in _rollouts(count))
    return "\n".join(["prompt_id,prompt_tokens,output_tokens", *rows]).encode()


def _parquet(count: int) -> bytes:
    code = "import sys, pandas; pandas.read_csv(sys.stdin).to_parquet(sys.stdout.buffer)"
    return subprocess.run(
        [sys.executable, "-c", code], input=_csv(count), capture_output=True, check=True
    ).stdout


def _dump(outputs: list[str]) -> bytes:
    return _lines(
        [{"input": f"q{i // 8}", "output": text, "score": 0, "step": 1} for i, text in enumerate(outputs)]
    )


def _conversations(count: int) -> bytes:
    turn = [{"role": "user", "content": "word " * 100}, {"role": "assistant", "content": "word " * 100}]
    return _lines([{"id": i, "messages": turn * 5} for i in range(count)])


_READERS: Final[dict[str, tuple[Callable[[int], bytes], int]]] = {
    "table.csv": (_csv, 100_000),
    "table.csv.gz": (lambda count: gzip.compress(_csv(count)), 100_000),
    "table.parquet": (_parquet, 100_000),
    "table.jsonl": (lambda count: _lines(_rollouts(count)), 50_000),
    "table.json": (lambda count: json.dumps(_rollouts(count)).encode(), 50_000),
    "dump.jsonl": (lambda count: _dump([f"{i} " + "word " * 500 for i in range(count)]), 2_000),
    "messages.jsonl": (_conversations, 1_000),
    "repeated_tags.jsonl": (lambda count: _dump([tag * count for tag in REPEATED_TAGS]), 20_000),
}
"""Each kind of file, with a function that builds it and its usual size."""

CHECK: Final = """
import resource, sys
from sim.cli.main import main
resource.setrlimit(resource.RLIMIT_DATA, (2**31, 2**31))
status = main(["check", sys.argv[1]])
print(open("/proc/self/status").read().partition("VmHWM:")[2].split()[0])
sys.exit(status)
"""
"""Checks a file under a cap on memory, and prints its peak memory in kB."""


def _measure(path: Path, status: int) -> tuple[float, float]:
    """Return the CPU seconds and peak megabytes of checking a file, which must end with `status`."""
    before = os.times()
    with tempfile.TemporaryDirectory() as cache:
        env = os.environ | {"LIBRA_CACHE_DIR": cache}
        done = subprocess.run([sys.executable, "-c", CHECK, path], capture_output=True, text=True, env=env)
    assert done.returncode == status, done.stderr
    return sum(os.times()[2:4]) - sum(before[2:4]), int(done.stdout.split()[-1]) / 1000


def main() -> int:
    """Print the figures, and return 1 if `--gate` is given and one is missed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gate", action="store_true")
    gate, is_missed = parser.parse_args().gate, False
    with tempfile.TemporaryDirectory() as folder:
        for name in BEYOND_LIMITS:
            cpu_s, peak_mb = _measure(write_beyond_limit(Path(folder), name), 2)
            is_missed |= cpu_s > MAX_REFUSAL_S or peak_mb > MAX_REFUSAL_MB
            print(f"refusing {name:14} {cpu_s:5.2f} CPU s {peak_mb:5.0f} MB")
        for name, (build, count) in _READERS.items():
            usages: list[tuple[float, float]] = []
            for size in (count, 10 * count):
                (path := Path(folder, name)).write_bytes(build(size))
                usages.append(_measure(path, 0))
            time, memory = (large / usual for usual, large in zip(*usages, strict=True))
            is_missed |= max(time, memory) > MAX_GROWTH
            cpu_s, peak_mb = usages[0]
            print(
                f"{name:20} {count:7,} x 10: {time:4.1f} x {cpu_s:.2f} CPU s, {memory:4.1f} x {peak_mb:.0f} MB"
            )
    return int(gate and is_missed)


if __name__ == "__main__":
    sys.exit(main())

"""Trace reading: `python -m sim check` on large CSV files, beside the first release in the same run.

    python -m benchmarks.speed.traces [--rows 1000000] [--reps 3] [--gate]

Each measurement is a whole process, imports included: its CPU time and peak memory. The first release's sources come
from `git archive`, so this needs a checkout with its history. `limit` is shown by opening the first 100 requests or
trajectories of the same files, less the time of the imports.
"""

import argparse
import io
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[2]
RELEASE: Final = "8777ddf"
MIN_SPEEDUP: Final = 5.0
MAX_MIB: Final = 1024

_OPEN_FIRST_100: Final = """
import sys, time
from pathlib import Path
import pandas
from libra.workloads.opening import RequestTraceWorkload, TurnTableWorkload, open_workload
kind = {"requests": RequestTraceWorkload, "turns": TurnTableWorkload}[Path(sys.argv[1]).stem]
began = time.process_time()
open_workload(kind(path=sys.argv[1], limit=100), seed=0, n_samples=1, base_dir=Path()).next_chunk()
print(time.process_time() - began)
"""


class Usage(NamedTuple):
    """What one process took and printed."""

    cpu_s: float
    peak_mib: float
    output: str


def write_traces(folder: Path, rows: int) -> list[Path]:
    """Write a request trace and a turn table with ten turns a trajectory."""
    requests, turns = folder / "requests.csv", folder / "turns.csv"
    with requests.open("w") as file:
        file.write("t,prompt_tokens,output_tokens\n")
        file.writelines(f"{i * 0.013:.3f},{100 + i * 7919 % 8000},{1 + i * 31 % 900}\n" for i in range(rows))
    with turns.open("w") as file:
        file.write(
            "trajectory_id,turn,prompt_tokens,output_tokens,tool_name,tool_ok,tool_latency_s,task_id\n"
        )
        file.writelines(
            f"issue-{i // 10},{i % 10},{900 + i % 10 * 1000 + i % 97},{1 + i * 31 % 700},tool{i % 7},"
            f"{int(i % 11 > 0)},{i * 7919 % 3000 / 100},task-{i // 40}\n"
            for i in range(rows)
        )
    return [requests, turns]


def measure(sources: Path, *arguments: str) -> Usage:
    """Run Python on these sources."""
    env = {**os.environ, "PYTHONPATH": str(sources)}
    with subprocess.Popen(
        [sys.executable, *arguments], cwd=sources, env=env, stdout=subprocess.PIPE
    ) as child:
        output = child.stdout.read().decode() if child.stdout else ""
        _, status, usage = os.wait4(child.pid, 0)
        child.returncode = os.waitstatus_to_exitcode(status)
    if child.returncode:
        sys.exit(f"benchmarks.speed.traces: {' '.join(arguments)[:80]} failed in {sources}")
    return Usage(usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024, output)


def released_sources(folder: Path) -> Path:
    """Unpack the first release, and compile it so that it starts as an installed one does."""
    archive = subprocess.run(["git", "archive", RELEASE, "libra", "sim"], cwd=ROOT, capture_output=True)
    if archive.returncode:
        sys.exit(f"benchmarks.speed.traces: needs a git checkout that has commit {RELEASE}")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(folder, filter="data")
    measure(folder, "-m", "compileall", "-q", ".")
    return folder


def compare(trace: Path, release: Path, reps: int) -> bool:
    """Print one file's figures, the best of alternating runs. Returns whether they meet the targets."""
    runs = [
        [measure(each, "-m", "sim", "check", str(trace)) for each in (release, ROOT)] for _ in range(reps)
    ]
    old, new = (min(side) for side in zip(*runs, strict=True))
    figures = {line for line in old.output.splitlines()[1:] if "note:" not in line}
    if not figures <= set(new.output.splitlines()):
        sys.exit(f"benchmarks.speed.traces: the two versions describe {trace.name} differently")
    print(
        f"{trace.stem:9s} check      {old.cpu_s:6.2f} -> {new.cpu_s:6.3f} CPU s ({old.cpu_s / new.cpu_s:5.1f} x)  "
        f"{old.peak_mib:5.0f} -> {new.peak_mib:4.0f} MiB"
    )
    before, after = (measure(each, "-c", _OPEN_FIRST_100, str(trace)) for each in (release, ROOT))
    old_s, new_s = float(before.output), float(after.output)
    print(
        f"{trace.stem:9s} limit 100  {old_s:6.2f} -> {new_s:6.3f} CPU s ({old_s / new_s:5.0f} x)  "
        f"{before.peak_mib:5.0f} -> {after.peak_mib:4.0f} MiB"
    )
    return old.cpu_s / new.cpu_s >= MIN_SPEEDUP and new.peak_mib < MAX_MIB


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.traces", description="Trace reading speed."
    )
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--reps", type=int, default=3)
    parser.add_argument(
        "--gate", action="store_true", help=f"fail below {MIN_SPEEDUP:g} x or above {MAX_MIB} MiB"
    )
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        release = released_sources(Path(name) / "release")
        print(f"{args.rows:,} rows, {RELEASE} -> this checkout")
        met = [compare(trace, release, args.reps) for trace in write_traces(Path(name), args.rows)]
    return int(args.gate and not all(met))


if __name__ == "__main__":
    sys.exit(main())

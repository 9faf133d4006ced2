"""CPU time and peak memory of what users call, as ratios to an earlier commit that is timed in the same run.

    python -m benchmarks.speed.commands [ROW ...] [--against 79c1cf1a] [--pairs 3] [--work FOLDER]

A ROW is a regular expression for the names in `command_rows.py`. Without one, all rows but the searches run. Each
call is a new process, and each side's best time counts, since other work on the machine only adds to it. A row that
reads a result needs the row that writes it, in this call or in an earlier one with the same `--work`. That folder
also keeps each call's output, with the CPU time of each line. Needs Linux, and neither a network nor a GPU.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.speed.command_rows import ROWS, write_inputs
from benchmarks.speed.release import ROOT, extract_commit

_WHOLE: Final = ""
_MILESTONES: Final = {"first line": r"run.* .*GPU-hours", "winner": r"search.* winner:.*"}
"""Patterns of a row's name and a line of its output. The time of the first such line is shown too."""


@dataclass(frozen=True, slots=True)
class _Timing:
    """The CPU seconds of a call and of its parts, which are empty if it failed, and its peak memory."""

    parts_s: dict[str, float]
    peak_mib: float


def _cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def _timed(row: str, tree: Path, folder: Path) -> _Timing:
    """Run a row on the code in `tree`, and write its output to ROW.log in `folder`."""
    shutil.rmtree(folder / "cache", ignore_errors=True)
    variables = os.environ | {
        "PYTHONPATH": str(tree),
        "PYTHONUNBUFFERED": "1",
        "OMP_NUM_THREADS": "1",
        "HF_HUB_OFFLINE": "1",
        "LIBRA_CACHE_DIR": str(folder / "cache"),
        "SLURM_CONF": str(folder / "slurm.conf"),
    }
    arguments = ROWS[row]
    command = [sys.executable, *(arguments.split() if isinstance(arguments, str) else arguments)]
    with subprocess.Popen(
        command, cwd=folder, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        lines = [(_cpu_s(process.pid), line) for line in process.stdout or ()]
        _, status, usage = os.wait4(process.pid, 0)
    (folder / f"{row}.log").write_text("".join(f"{at_s:7.2f} {line}" for at_s, line in lines))
    parts_s = {_WHOLE: usage.ru_utime + usage.ru_stime}
    for at_s, line in lines:
        if cell := re.fullmatch(r"CELL (.*) (\S+)\n", line):
            parts_s[cell[1]] = float(cell[2])
        for name, pattern in _MILESTONES.items():
            if re.match(pattern, f"{row} {line}"):
                parts_s.setdefault(name, at_s)
    return _Timing({} if status else parts_s, usage.ru_maxrss / 1024)


def _print_row(row: str, new: list[_Timing], old: list[_Timing]) -> None:
    def best_s(timings: list[_Timing], part: str) -> float:
        return min(each.parts_s.get(part, float("nan")) for each in timings)

    for part in new[0].parts_s or [_WHOLE]:
        new_s, old_s = best_s(new, part), best_s(old, part)
        text = f"{f'  {part}' if part else row:24}{new_s:8.2f}{old_s:8.2f}{new_s / old_s:7.2f}"
        if part == _WHOLE:
            text += "".join(f"{max(each.peak_mib for each in side):7.0f}" for side in (new, old))
            text += "" if all(each.parts_s for each in (*new, *old)) else f"  failed: see {row}.log"
        print(text, flush=True)


def main() -> int:
    """Print the table, and return 1 if a call of this checkout failed."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("rows", nargs="*", default=["(?!search).*"], metavar="ROW")
    parser.add_argument("--against", default="79c1cf1a", metavar="COMMIT")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--work", type=Path, metavar="FOLDER", help="default: a temporary one")
    args = parser.parse_args()
    rows = [row for row in ROWS if any(re.fullmatch(pattern, row) for pattern in args.rows)]
    if not rows or args.pairs < 1:
        parser.error(f"give at least one pair, and some of the rows {', '.join(ROWS)}")
    has_failed = False
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(args.work or temporary).resolve()
        trees = {"new": ROOT, "old": Path(temporary) / "tree"}
        extract_commit(args.against, trees["old"])
        for side, tree in trees.items():
            subprocess.run(
                [sys.executable, "-m", "compileall", "-q", "libra", "sim", "executor"], cwd=tree, check=True
            )
            (work / side).mkdir(parents=True, exist_ok=True)
            write_inputs(work / side)
        print(f"{'':24}{'CPU s':>8}{'before':>8}{'ratio':>7}{'MiB':>7}{'before':>7}")
        for row in rows:
            timings: dict[str, list[_Timing]] = {side: [] for side in trees}
            for pair in range(args.pairs):
                for side in sorted(trees, reverse=pair % 2 == 1):
                    timings[side].append(_timed(row, trees[side], work / side))
            _print_row(row, timings["new"], timings["old"])
            has_failed |= not all(each.parts_s for each in timings["new"])
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())

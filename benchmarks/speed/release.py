"""Gates a CPU time on that of a release, which is timed in turn on the same processor."""

import io
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
RELEASE: Final = "88f2e5fa"
MOST_OVER_RELEASE: Final = 1.15
_ATTEMPTS: Final = 4


def extract_commit(commit: str, folder: Path) -> None:
    """Write a commit's files into the folder."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE, check=True)
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as file:
        file.extractall(folder, filter="data")


def keeps_pace(label: str, program: str, reps: int) -> bool:
    """Print and judge the CPU seconds that a program prints in this checkout, over those in the release's.

    Other work on the machine only adds to a time, so each side's best counts, and a miss gets more repetitions.
    """
    with tempfile.TemporaryDirectory() as folder:
        release = Path(folder)
        extract_commit(RELEASE, release)
        best_s = {release: float("inf"), ROOT: float("inf")}
        ratio = float("inf")
        for number in range(1, _ATTEMPTS * reps + 1):
            for tree in best_s:
                best_s[tree] = min(best_s[tree], _printed_s(program, tree))
            ratio = best_s[ROOT] / best_s[release]
            if number >= reps and ratio <= MOST_OVER_RELEASE:
                break
    print(f"{label}: {ratio:.2f} times the CPU time of {RELEASE} (gate {MOST_OVER_RELEASE})")
    return ratio <= MOST_OVER_RELEASE


def _printed_s(program: str, tree: Path) -> float:
    variables = os.environ | {"PYTHONPATH": str(tree)}
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, cwd=tree, env=variables, stdout=subprocess.PIPE, text=True, check=True)
    return float(done.stdout)

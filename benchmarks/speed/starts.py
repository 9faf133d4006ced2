"""CPU time of a real run that does little but start, as a ratio to an earlier commit's.

    python -m benchmarks.speed.starts [--against fe14e30b] [--pairs 5]

It trains a tiny model for one step on vLLM and Megatron, which needs `make install-real`. It does so twice: with an
empty cache of vLLM, as on a fresh machine, and again. A time covers the process and its children. Both trees are
byte-compiled first.
"""

import argparse
import os
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from benchmarks.speed.release import ROOT, extract_commit


def _prepare(folder: Path) -> list[str]:
    """Write the model, and return the arguments of `python -m`. Each tree reads its own experiment."""
    model = folder / "model"
    make_model = [
        sys.executable,
        "-m",
        "executor.testing.tiny_model",
        str(model),
        "--initializer-range",
        "0.1",
    ]
    subprocess.run(make_model, cwd=ROOT, stdout=subprocess.DEVNULL, check=True)
    settings = ["--set", f"executor.model_path={model}", "--set", "total_steps=1"]
    out = ["--out", str(folder / "out"), "--fresh"]
    return ["executor", "run", "experiments/executor_cipher_cpu.yaml", *settings, *out]


def _cpu_s(tree: Path, command: list[str], vllm_cache: Path) -> float:
    variables = os.environ | {"PYTHONPATH": str(tree), "VLLM_CACHE_ROOT": str(vllm_cache)}
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(
        [sys.executable, "-m", *command], cwd=tree, env=variables, capture_output=True, text=True
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode:
        sys.exit(f"`{' '.join(command)}` failed in {tree}:\n{done.stderr}")
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _compare(trees: dict[str, Path], folder: Path, num_pairs: int) -> None:
    """Time the two trees in turn, and print the result."""
    command = _prepare(folder)
    cache = folder / "vllm"
    labels = ("first", "again")
    times: dict[tuple[str, str], list[float]] = defaultdict(list)
    for pair in range(num_pairs):
        for side in sorted(trees, reverse=pair % 2 == 1):
            shutil.rmtree(cache, ignore_errors=True)
            for label in labels:
                times[label, side].append(_cpu_s(trees[side], command, cache))
    for label in labels:
        old_s, new_s = times[label, "old"], times[label, "new"]
        ratios = [new / old for old, new in zip(old_s, new_s, strict=True)]
        print(
            f"{label}: {statistics.median(new_s):.2f} against {statistics.median(old_s):.2f} CPU s, "
            f"ratio {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})",
            flush=True,
        )


def main() -> int:
    """Print the median times and ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", default="fe14e30b", metavar="COMMIT")
    parser.add_argument("--pairs", type=int, default=5)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        extract_commit(args.against, folder / "tree")
        trees = {"old": folder / "tree", "new": ROOT}
        compile_all = [sys.executable, "-m", "compileall", "-q", "libra", "sim", "executor"]
        for tree in trees.values():
            subprocess.run(compile_all, cwd=tree, check=True)
        _compare(trees, folder, args.pairs)
    return 0


if __name__ == "__main__":
    sys.exit(main())

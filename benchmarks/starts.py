"""CPU time of commands that do little but start, as a ratio to an earlier commit's.

    python -m benchmarks.starts [--against fe14e30b] [--pairs 5] [--only run check real-first real]

`run` simulates two steps of eight trajectories, and `check` is `executor check --plan-only`. `real` trains a tiny
model for one step on vLLM and Megatron, which needs `make install-real`. `real-first` does so with an empty cache of
vLLM, as on a fresh machine. A time covers the process and its children, and each side runs once before it is timed.
"""

import argparse
import json
import os
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from benchmarks.cells import ROOT, extract_commit

CASES: Final = ("run", "check", "real-first", "real")
TINY: Final = {
    "name": "tiny",
    "hardware_config": "H100",
    "model_arch_config": "Qwen3-8B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 8},
    "train_gpus": 4,
    "batch_size": 4,
    "n_samples": 2,
    "max_head_offpolicyness": 1,
    "total_steps": 2,
    "heterogeneous_rollout": {"instances": [{"tp": 2, "count": 2}]},
    "workload": {"kind": "turns", "path": "turns.csv", "repeat": 2},
}
TURNS: Final = """trajectory_id,turn,prompt_tokens,output_tokens,tool_name,tool_latency_s
a,0,300,40,shell,0.5
a,1,380,25,submit,0.1
b,0,500,90,shell,1.5
b,1,640,30,submit,0.1
"""


def _prepare(case: str, folder: Path) -> list[str]:
    """Write what the case reads, and return the arguments of `python -m`. Each tree reads its own experiments."""
    out = ["--out", str(folder / "out"), "--fresh"]
    if case == "run":
        (folder / "tiny.yaml").write_text(json.dumps(TINY))
        (folder / "turns.csv").write_text(TURNS)
        return ["libra", "run", str(folder / "tiny.yaml"), *out]
    if case == "check":
        return ["executor", "check", "--plan-only", "experiments/train/lookup_gpu.yaml"]
    model = folder / "model"
    if not model.exists():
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


def _compare(case: str, trees: dict[str, Path], folder: Path, num_pairs: int) -> str:
    """Time the two trees in turn, and describe the result."""
    command = _prepare(case, folder)
    caches = {side: folder / f"vllm-{side}" for side in trees}
    for side, tree in trees.items():
        _cpu_s(tree, command, caches[side])
    times: dict[str, list[float]] = {side: [] for side in trees}
    for pair in range(num_pairs):
        for side in sorted(trees, reverse=pair % 2 == 1):
            if case == "real-first":
                shutil.rmtree(caches[side], ignore_errors=True)
            times[side].append(_cpu_s(trees[side], command, caches[side]))
    ratios = [new / old for old, new in zip(times["old"], times["new"], strict=True)]
    return (
        f"{case}: {statistics.median(times['new']):.2f} against {statistics.median(times['old']):.2f} CPU s, "
        f"ratio {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    )


def main() -> int:
    """Print each case's median times and ratio."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", default="fe14e30b", metavar="COMMIT")
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--only", nargs="+", choices=CASES, default=CASES)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        extract_commit(args.against, folder / "tree")
        trees = {"old": folder / "tree", "new": ROOT}
        for case in args.only:
            print(_compare(case, trees, folder, args.pairs), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""CPU time of whole commands as a ratio to an earlier commit's, which must give the same metrics.

    python -m benchmarks.speed.cells [--against c7ef708] [--pairs 5] [--only 10 10000 quickstart]

The requests have about 512 tokens in and 256 out, and reach eight replicas at 100 a second. A time covers the whole
process and its children, from start-up to the simulated hint or the report. Both trees are byte-compiled first.
"""

import argparse
import io
import json
import os
import random
import resource
import statistics
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
CASES: Final = ("10", "10000", "quickstart")


def _requests(folder: Path, count: int) -> list[str]:
    """Write an experiment of so many requests, and return the command that runs it."""
    rng, now_s, rows = random.Random(0), 0.0, ["t,prompt_tokens,output_tokens"]
    for _ in range(count):
        rows.append(f"{now_s:.4f},{rng.randint(256, 768)},{rng.randint(128, 384)}")
        now_s += rng.expovariate(100)
    (folder / "requests.csv").write_text("\n".join(rows))
    experiment = {
        "name": "requests",
        "hardware_config": "H100",
        "model_arch_config": "Qwen3-8B",
        "cluster": {"num_nodes": 1, "gpus_per_node": 8},
        "cost": {"profile": "generic"},
        "train_gpus": 0,
        "n_samples": 1,
        "max_concurrent_rollouts": 1024,
        "heterogeneous_rollout": {
            "instances": [{"tp": 1, "count": 8}],
            "scheduling": {"max_queue_length": 128},
        },
        "workload": {"kind": "requests", "path": "requests.csv"},
    }
    (folder / "requests.yaml").write_text(json.dumps(experiment))
    return ["run", str(folder / "requests.yaml"), "--record", "summary"]


def _cpu_s(tree: Path, command: list[str], out: Path) -> float:
    variables = os.environ | {"PYTHONPATH": str(tree)}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    words = [sys.executable, "-m", "sim", *command, "--out", str(out), "--fresh"]
    subprocess.run(words, cwd=tree, env=variables, capture_output=True, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _changed_metrics(old: Path, new: Path) -> set[str]:
    """Return the metrics of the earlier commit that differ in any run."""
    changed: set[str] = set()
    for path in old.rglob("summary.json"):
        stored = [json.loads(each.read_text()) for each in (path, new / path.relative_to(old))]
        before, after = (each.get("metrics", each) for each in stored)
        changed |= {name for name, value in before.items() if after.get(name) != value}
    return changed


def extract_commit(commit: str, folder: Path) -> None:
    """Write a commit's files into the folder."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE, check=True)
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as file:
        file.extractall(folder, filter="data")


def main() -> int:
    """Print each case's median times and ratio, and the metrics that changed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", default="c7ef708", metavar="COMMIT")
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--only", nargs="+", choices=CASES, default=CASES)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        extract_commit(args.against, folder / "tree")
        trees = {"old": folder / "tree", "new": ROOT}
        for tree in trees.values():
            subprocess.run([sys.executable, "-m", "compileall", "-q", "libra", "sim"], cwd=tree, check=True)
        for case in args.only:
            # One job, because the CPU time of a fork server's children is not reported to this process.
            command = ["sweep", case, "--jobs", "1"] if case == "quickstart" else _requests(folder, int(case))
            times: dict[str, list[float]] = {side: [] for side in trees}
            for pair in range(args.pairs):
                for side in sorted(trees, reverse=pair % 2 == 1):
                    times[side].append(_cpu_s(trees[side], command, folder / case / side))
            ratios = [new / old for old, new in zip(times["old"], times["new"], strict=True)]
            changed = _changed_metrics(folder / case / "old", folder / case / "new")
            print(
                f"{case}: {statistics.median(times['new']):.2f} against {statistics.median(times['old']):.2f} CPU s, "
                f"ratio {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}); "
                f"changed metrics: {', '.join(sorted(changed)) or 'none'}",
                flush=True,
            )
    return 0


if __name__ == "__main__":
    sys.exit(main())

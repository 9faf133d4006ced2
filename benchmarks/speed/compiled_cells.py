"""Speed of the compiled build beside an earlier commit's sources, on the same cells of the benchmark.

    python -m benchmarks.speed.compiled_cells [--against b441207c] [--pairs 3]

Needs `make compiled`. Each side simulates the cells with a full record in a process of its own, and the sides take
turns. A time is the CPU time of the simulation, without the imports. A ratio is the median over the pairs.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

from benchmarks.speed.cells import extract_commit
from benchmarks.speed.scale import settings_on_gpus
from libra.system import compiled
from sim._benchmark.suite import read_references, read_scenarios

_TIMING: Final = """
import json, sys, time, warnings
import sim
warnings.simplefilter("ignore")
cells = json.load(sys.stdin)
sim.run("quickstart", set={"total_steps": 1, "batch_size": 8, "sweep": None})
before = time.process_time()
for settings in cells:
    sim.run({}, set=settings, seed=7200)
print(time.process_time() - before)
"""
"""It uses only calls that every release has."""


def cases() -> dict[str, list[dict[str, Any]]]:
    """Return the settings of each case's cells. They are of version 1, which the earlier commit has too."""
    references = read_references()
    setups = {name: dict(each.setups["colocated_tp4"]) for name, each in read_scenarios().items()}
    methods = [references[name] for name in ("sync", "pipelinerl", "built_in")]
    found = {name: [setups[name] | each for each in methods] for name in ("long_math", "terminal")}
    large = {key: value for settings in settings_on_gpus("pace", 1040) for key, value in settings.items()}
    return found | {"pace on 1,040 GPUs": [large]}


def cpu_s(tree: Path, cells: list[dict[str, Any]]) -> float:
    """Return the CPU time of the cells in a process that imports from `tree`."""
    done = subprocess.run(
        [sys.executable, "-c", _TIMING],
        input=json.dumps(cells),
        cwd=tree,
        env=os.environ | {"PYTHONPATH": str(tree)},
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    return float(done.stdout)


def main() -> int:
    """Print the ratio of each case."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--against", default="b441207c", metavar="COMMIT")
    parser.add_argument("--pairs", type=int, default=3)
    args = parser.parse_args()
    if not compiled.in_use:
        parser.error(compiled.notice() or "nothing is compiled; run `make compiled`")
    with tempfile.TemporaryDirectory() as folder:
        extract_commit(args.against, Path(folder))
        for name, cells in cases().items():
            ratios = [cpu_s(Path(folder), cells) / cpu_s(compiled.ROOT, cells) for _ in range(args.pairs)]
            spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
            print(f"{name}: {statistics.median(ratios):.2f} times as fast ({spread})", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())

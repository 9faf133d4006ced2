"""What a dump of text costs beyond its lengths: `python -m benchmarks.speed.text_dumps FOLDER`.

The folder holds JSON Lines files of single turns, such as verl's. It is parsed beside `json.loads`, and then searched
with the default settings, beside the same rollouts as a table. Both start with an empty cache. Times are CPU seconds.
"""

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pandas as pd

from libra.workloads.check import drain, open_trace
from libra.workloads.formats.detect import read_trace
from libra.workloads.formats.trace import ReadOptions

_JOB: Final = {
    "hardware_config": "H100",
    "cluster": {"num_nodes": 1, "gpus_per_node": 8},
    "model_arch_config": "Qwen3-4B",
    "cost": {"profile": "generic"},
}


def least_cpu_s(call: Callable[[], object]) -> float:
    """Return the best of three calls, each with an empty cache."""
    times_s: list[float] = []
    for _ in range(3):
        with tempfile.TemporaryDirectory() as cache:
            os.environ["LIBRA_CACHE_DIR"] = cache
            began_s = time.process_time()
            call()
            times_s.append(time.process_time() - began_s)
    return min(times_s)


def load_lines(dump: Path) -> None:
    """Do the least that any reader must."""
    for path in dump.glob("*.jsonl"):
        with path.open(encoding="utf-8") as file:
            for line in file:
                json.loads(line)


def write_table(dump: Path, table: Path) -> None:
    """Write the dump's rollouts with the lengths that Libra finds."""
    source = open_trace(dump).source
    step_size: int = getattr(source, "step_size")()  # noqa: B009  # Only a table of turns has steps.
    columns = ("prompt_id", "prompt_tokens", "output_tokens", "reward")
    frames = [pd.DataFrame({name: getattr(chunk, name) for name in columns}) for chunk in drain(source)]
    rows = pd.concat(frames, ignore_index=True)
    rows.assign(step=rows.index // step_size).to_csv(table, index=False)


def search_cpu_s(workload: Path, folder: Path) -> float:
    """Return the CPU time of a default search in one process."""
    folder.mkdir()
    (folder / "job.yaml").write_text(json.dumps(_JOB | {"workload": str(workload)}))
    command = [sys.executable, "-m", "sim", "search", str(folder / "job.yaml"), "--jobs", "1"]
    variables = os.environ | {"LIBRA_CACHE_DIR": str(folder / "cache")}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(
        [*command, "--out", str(folder / "search")], env=variables, check=True, capture_output=True
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main() -> None:
    """Print both comparisons."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.text_dumps", description=__doc__)
    parser.add_argument("dump", type=Path)
    dump: Path = parser.parse_args().dump.absolute()
    parse_s = least_cpu_s(lambda: read_trace(dump, None, ReadOptions()))
    loads_s = least_cpu_s(lambda: load_lines(dump))
    print(f"parse: {parse_s:.2f} s, {parse_s / loads_s:.1f} times json.loads", flush=True)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        os.environ["LIBRA_CACHE_DIR"] = str(folder / "cache")
        write_table(dump, folder / "table.csv")
        table_s = search_cpu_s(folder / "table.csv", folder / "of_table")
        text_s = search_cpu_s(dump, folder / "of_text")
    print(f"search: {text_s:.1f} s on the text, and {table_s:.1f} s on the table")


if __name__ == "__main__":
    main()

"""See whether a calibrated run on a real CPU engine names that engine when it is slow, and only then.

    python -m benchmarks.execution.slow_engine [--out runs/slow_engine]

The first of three runs gives the calibration. In the third, the engine's processes stand still for three quarters
of the time from the first turn on. It is the only engine, so only the prediction can show that it is slow.
"""

import argparse
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import psutil
import yaml

from benchmarks.accuracy import ranking
from executor.storage.run_state import RunState
from executor.testing.tiny_model import make_tiny_model
from sim.validation.calibrate_run import calibrate_run

_STEPS: Final = 5
_PERIOD_S: Final = 0.04


def hold_engine(driver: "subprocess.Popen[bytes]", root: Path) -> None:
    """Stop and continue the engine's processes in turn, from the end of the start-up to the end of the run."""
    while driver.poll() is None and RunState.read(root).phase != "running":
        time.sleep(0.1)
    children = psutil.Process(driver.pid).children(recursive=True)
    held = [each for each in children if each.name().startswith("VLLM::")]
    if not held:
        sys.exit(f"found no process of vLLM below the driver of {root}")
    with suppress(psutil.NoSuchProcess):
        while driver.poll() is None:
            for each in held:
                each.suspend()
            time.sleep(0.75 * _PERIOD_S)
            for each in held:
                each.resume()
            time.sleep(0.25 * _PERIOD_S)


def run(job: dict[str, Any], root: Path, *, is_slow: bool = False) -> list[str]:
    """Run the job, print its lines on the prediction, and return those that name a stage."""
    file, log = root.with_suffix(".yaml"), root.with_suffix(".log")
    file.write_text(yaml.safe_dump(job))
    argv = [sys.executable, "-m", "executor", "run", str(file), "--out", str(root)]
    with log.open("w") as out, subprocess.Popen(argv, stdout=out, stderr=out) as driver:
        if is_slow:
            hold_engine(driver, root)
    if driver.returncode:
        sys.exit(f"the run failed; see {log}")
    lines = [line for line in log.read_text().splitlines() if line.startswith(("measured", "slow: "))]
    print(root.name, *lines, sep="\n  ")
    return [line for line in lines if line.startswith("slow: ")]


def main() -> int:
    """Return 0 if only the slow run names a stage, and that is its engine."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument(
        "--out", type=Path, default=Path("runs/slow_engine"), help="a new folder for the runs"
    )
    out = parser.parse_args().out.absolute()
    make_tiny_model(out / "model")
    job = ranking.job(out / "model", _STEPS) | {
        "name": "slow_engine",
        "batch_size": 8,
        "max_head_offpolicyness": 0,
    }
    job["workload"] |= {"num_prompts": 2, "num_epochs": _STEPS, "length_scale": 1, "max_new_tokens": 160}
    run(job, out / "calibration")
    job |= calibrate_run(out / "calibration").settings
    healthy, slow = run(job, out / "healthy"), run(job, out / "slow", is_slow=True)
    return int(bool(healthy) or not any(line.startswith("slow: replica 0 ") for line in slow))


if __name__ == "__main__":
    sys.exit(main())

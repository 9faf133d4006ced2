"""Calibrate on the first steps of a verl job's record, and compare its later rollouts with the simulated ones.

    python -m benchmarks.verl_prediction RECORD [--steps 2] [--policy rebalance.py:Rebalance] [--config JSON]

The policy is the one that routed the job. The exit status is 1 if a rollout's time is off by more than `TOLERANCE`.
Record the job on an idle machine, since its times are wall times.
"""

import argparse
import json
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

import sim
from libra.core.events import TrajectoryArrived
from libra.core.ids import EndReason
from libra.record._journal import attempt_writer
from libra.record.manifest import RunInfo
from libra.record.reader import Run
from libra.system.attempts import HOST_JOB_FILE
from libra.workloads.recorded import record_folder
from sim.validation.calibrate_run import calibrate_run

TOLERANCE: Final = 0.15


def write_first_steps(run: Run, num_trajectories: int, folder: Path) -> None:
    """Write the record as it was before the next trajectory arrived."""
    with attempt_writer(folder, {HOST_JOB_FILE: (run.directory / HOST_JOB_FILE).read_bytes()}) as writer:
        for step in run.steps():
            if isinstance(step.event, TrajectoryArrived) and step.event.trajectory_id == num_trajectories:
                break
            writer.append(step)
        writer.close(RunInfo("executor", run.config, 0, EndReason.COMPLETED, policies=run.policies))


def rollout_times_s(run: Run, batch_size: int) -> Any:
    """Return the time from each step's first request to its last reward."""
    turns, trajectories = run.turns, run.trajectories
    began: Any = turns.groupby(turns["trajectory_id"] // batch_size)["submitted_s"].min()
    return trajectories.groupby(trajectories["trajectory_id"] // batch_size)["finished_s"].max() - began


def errors(record: Path, num_steps: int, policy: str, config: dict[str, Any]) -> list[float]:
    """Return the relative error of each simulated rollout after the first `num_steps`."""
    run = Run.open(record_folder(record))
    batch_size = run.config["batch_size"]
    with tempfile.TemporaryDirectory() as folder:
        write_first_steps(run, num_steps * batch_size, Path(folder) / "first")
        settings = calibrate_run(Path(folder) / "first").settings
    simulated = sim.run({"workload": record}, policy, config=config, set=settings)
    ratios = rollout_times_s(simulated.record, batch_size) / rollout_times_s(run, batch_size)
    return (ratios.dropna()[num_steps:] - 1).tolist()


def main() -> int:
    """Print the errors."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("record", type=Path, help="the job's `out` folder")
    parser.add_argument("--steps", type=int, default=2, help="steps to calibrate on")
    parser.add_argument("--policy", default="verl")
    parser.add_argument("--config", type=json.loads, default={}, help="the policy's settings")
    args = parser.parse_args()
    if not (found := errors(args.record, args.steps, args.policy, args.config)):
        parser.error(f"no step is left to predict after {args.steps}; lower --steps")
    print("errors of the later rollouts:", ", ".join(f"{100 * each:+.0f} %" for each in found))
    return int(max(map(abs, found)) > TOLERANCE)


if __name__ == "__main__":
    sys.exit(main())

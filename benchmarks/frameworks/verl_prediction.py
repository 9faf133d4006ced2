"""Calibrate on the first steps of a verl job's record, and compare its later steps with the simulated ones.

    python -m benchmarks.frameworks.verl_prediction RECORD [--steps 2]
        [--policy rebalance.py:Rebalance] [--config JSON]

The policy is the one that routed the job. The exit status is 1 if a whole step is off by more than `TOLERANCE`.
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
from libra.frameworks.hosted import steps_of
from libra.record.journal import attempt_writer
from libra.record.manifest import RunInfo
from libra.record.reader import Run
from libra.system.attempts import HOST_JOB_FILE
from libra.workloads.recorded import record_folder
from sim.validation.calibrate_run import calibrate_run

TOLERANCE: Final = 0.1


def write_first_steps(run: Run, num_trajectories: int, folder: Path) -> None:
    """Write the record as it was before the next trajectory arrived."""
    with attempt_writer(folder, {HOST_JOB_FILE: (run.directory / HOST_JOB_FILE).read_bytes()}) as writer:
        for step in run.steps():
            if isinstance(step.event, TrajectoryArrived) and step.event.trajectory_id == num_trajectories:
                break
            writer.append(step)
        writer.close(RunInfo("executor", run.config, 0, EndReason.COMPLETED, policies=run.policies))


def later_steps_s(record: Path, num_steps: int, policy: str, config: dict[str, Any]) -> tuple[Any, Any]:
    """Return the simulated and the recorded time of each step after the first `num_steps`, but the last."""
    run = Run.open(record_folder(record))
    recorded = steps_of(run.directory)
    with tempfile.TemporaryDirectory() as folder:
        write_first_steps(run, int(recorded.sizes[:num_steps].sum()), Path(folder) / "first")
        settings = calibrate_run(Path(folder) / "first").settings
        settings |= {"workload.order": "file", "total_steps": len(recorded.sizes)}
        job = {"workload": {"kind": "run", "path": str(record)}}
        simulated = sim.run(job, policy, config=config, set=settings, out=Path(folder) / "run")
        return steps_of(simulated.record.directory).steps_s[num_steps:], recorded.steps_s[num_steps:]


def errors(record: Path, num_steps: int, policy: str, config: dict[str, Any]) -> list[float]:
    """Return the relative error of each simulated step after the first `num_steps`."""
    simulated_s, recorded_s = later_steps_s(record, num_steps, policy, config)
    return (simulated_s / recorded_s - 1).tolist()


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
    print("errors of the later steps:", ", ".join(f"{100 * each:+.0f} %" for each in found))
    return int(max(map(abs, found)) > TOLERANCE)


if __name__ == "__main__":
    sys.exit(main())

"""The Python handle for a training job's results and, while it is active, for controlling it."""

import os
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import pandas as pd

from executor.cli.control import find_run, stop_run
from executor.runtime.batch_job import ACTIVE_PHASES, job_of, phase_of
from executor.runtime.dead_job import cause_of_death
from executor.runtime.run_warnings import kept_warnings
from executor.storage.run_state import Exit, RunState
from libra.core.errors import UserError, worded_for_python
from libra.record.learning import EVAL_FILE, STEPS_FILE, read_curve
from libra.record.reader import Run
from libra.results.arguments import folder_of
from libra.results.attempts import attempts_of, last_attempt
from libra.results.run import RecordedRun
from libra.system.slurm.jobs import PendingReasons, wait_while
from libra.usercode.shadowing import module_command


@dataclass(frozen=True)
class TrainedRun(RecordedRun):
    """A handle to a training run and its results, whether or not it has finished.

    A run has one attempt for its first start and one for each resume. `steps` and `evaluations` cover all
    attempts. The other tables, `summary` and the plots cover only the last attempt. Use `attempts` for
    earlier ones.

    Attributes:
        folder: The results folder.
        job: The experiment's YAML file, for CLI commands that take a job.
    """

    folder: Path
    job: Path

    @property
    def is_finished(self) -> bool:
        """Whether the run has completed its last step. If not, repeating the original call resumes it."""
        return RunState.read(self.folder).exit_status == Exit.DONE

    @property
    def directory(self) -> Path:
        """The run's results folder, an alias of `folder`."""
        return self.folder

    @property
    def status(self) -> str:
        """The run's status, as `libra executor status` shows it.

        It is `queued`, `starting`, `running`, `saving`, `suspended`, `done`, `stopped`, `failed` or `dead` (killed).
        """
        state = RunState.read(self.folder)
        return phase_of(state, job_of(state, self.folder), time.time())

    @property
    def warnings(self) -> list[str]:
        """The run's warnings since its preflight checks, across resumes. An unfinished run gets a warning too."""
        state = RunState.read(self.folder)
        missing = f"the run has made only {state.step} of its {state.total_steps} steps"
        return [missing] * (state.step < state.total_steps) + kept_warnings(self.folder)

    @property
    def job_id(self) -> str:
        """The id of the run's latest Slurm job, or empty for a local run."""
        return RunState.read(self.folder).job_id

    @property
    def steps(self) -> pd.DataFrame:
        """The training metrics, with one row per train step, indexed by weight version."""
        return _curve(self.folder / STEPS_FILE)

    @property
    def evaluations(self) -> pd.DataFrame:
        """The evaluation results, with one row per evaluation, indexed by weight version."""
        return _curve(self.folder / EVAL_FILE)

    @property
    def model(self) -> Path | None:
        """The final model as a Hugging Face folder, or None until the run is finished."""
        return self.folder / "final" if self.is_finished else None

    @property
    def attempts(self) -> list[RecordedRun]:
        """The records of the run's first start and of each resume, in order.

        Raises UserError until the first attempt has ended.
        """
        return [RecordedRun(path) for path in attempts_of(self.folder)]

    @property
    def record(self) -> Run:  # pyright: ignore[reportIncompatibleVariableOverride]
        """The record of the run's latest start or resume, up to the last complete train step.

        Raises UserError before the first step.
        """
        return Run.open(last_attempt(self.folder))

    @worded_for_python()
    def wait(self, timeout_s: float | None = None) -> Self:
        """Wait for the run to end, printing its log and why it is pending, and return the run.

        An interrupt leaves the job running.

        Raises:
            TimeoutError: After `timeout_s`.
            UserError: If the run failed, was killed or can never start.
        """
        log, pending = _LogFollower(), PendingReasons()

        def is_active() -> bool:
            state = RunState.read(self.folder)
            job = job_of(state, self.folder)
            pending.of_job(job)
            log.print_new_lines(state.log)
            if job is not None and job.is_batch:  # A run that has ended may still requeue its Slurm job.
                return not job.has_ended
            return phase_of(state, job, time.time()) in ACTIVE_PHASES

        wait_while(is_active, timeout_s, str(self.folder), f"executor.reopen({str(self.folder)!r})")
        state, status = RunState.read(self.folder), self.status
        if status == "dead":
            raise UserError(cause_of_death(state, job_of(state, self.folder), self.folder))
        if status == "failed":
            raise UserError(state.first_error + (f" (log: {state.log})" if state.log else ""))
        return self

    def report(self, out: str | Path | None = None) -> Path:
        """Write an HTML report, `report.html`, and return its path.

        Args:
            out: The folder for the report, by default the run's folder.

        Raises:
            UserError: If the report cannot be built.
        """
        target = self.folder if out is None else folder_of("out", out)
        # Use a subprocess, because the executor does not import the simulator, which builds the report.
        command = [*module_command(sys.executable, "sim"), "report", str(self.folder), "--out", str(target)]
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
        if ended.returncode:
            raise UserError(ended.stderr.strip().rpartition("\n")[2].removeprefix("error: "))
        return target / "report.html"

    def cancel(self, *, now: bool = False) -> None:
        """Cancel a queued job, or stop the run after its current step and save a checkpoint.

        Use `wait` to block until it has stopped, and repeat the original call to resume it.

        Args:
            now: Stop immediately, without a checkpoint.
        """
        print(stop_run(self.folder, job_of(RunState.read(self.folder), self.folder), now=now))  # noqa: T201


@worded_for_python()
def reopen(run: str | int | os.PathLike[str]) -> TrainedRun:
    """Return a handle to an existing run, given its folder or Slurm job id, or raise UserError.

    The handle's `job` file exists only if `executor.run` or `executor.train` started the run.
    """
    root, _ = find_run(os.path.expanduser(str(run)))
    if root is None:
        raise UserError(f"job {run}: no run of yours has begun in it; name the run's folder")
    return TrainedRun(root.absolute(), job_file_of(root.absolute()))


def job_file_of(root: Path) -> Path:
    """Return the path of the experiment file that the Python API writes for the run in `root`."""
    return root.with_name(f"{root.name}.job") / "job.yaml"


class _LogFollower:
    """Follows log files, printing each complete line once."""

    def __init__(self) -> None:
        self._read: dict[str, int] = {}

    def print_new_lines(self, path: str) -> None:
        try:
            with open(path, "rb") as file:
                file.seek(self._read.setdefault(path, 0))
                lines, newline, _ = file.read().rpartition(b"\n")
        except OSError:  # A local run has no log, and a queued job has none yet.
            return
        self._read[path] += len(lines + newline)
        print((lines + newline).decode(errors="replace"), end="", flush=True)  # noqa: T201


def _curve(path: Path) -> pd.DataFrame:
    frame = pd.json_normalize(read_curve(path))
    return frame if frame.empty else frame.set_index("version")

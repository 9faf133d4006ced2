"""A run's status (`status.json`) and stop requests, exchanged through files in the run folder.

The status is written atomically, and by the driver while there is one. The `status` and `stop` commands work from
any machine that sees the folder, with or without Slurm.
"""

import contextlib
import dataclasses
import json
import os
import socket
from dataclasses import dataclass, field
from enum import IntEnum
from pathlib import Path
from typing import Final, Literal, Self

from executor.storage.run_folder import STATE_FILE, STOP_FILE, write_json
from libra.core.errors import UserError
from libra.record.versions import VERSION_KEY
from libra.system.secrets import without_secrets

Phase = Literal["new", "submitted", "starting", "running", "saving", "requeued", "done", "stopped", "failed"]

STATE_VERSION: Final = 1
GOES_ON: Final = "the same command resumes from the newest checkpoint"
_DEAD_AFTER_S: Final = 300.0
"""The heartbeat age at which a driver counts as dead. Another machine may read the heartbeat, so this is far
above NFS's 60 s attribute cache (nfs(5), acregmax).
"""
_INCIDENTS_KEPT: Final = 50


class Exit(IntEnum):
    """The exit codes of `python -m executor` (docs/reference/operations.md).

    `CUT_OFF` means that the run ran out of time or nodes, and can be resumed. It is EX_TEMPFAIL from
    sysexits.h.
    """

    DONE = 0
    FAILED = 1
    REFUSED = 2
    CUT_OFF = 75
    STOPPED = 130


@dataclass
class RunState:
    """The content of `status.json`: a run's status across all attempts and Slurm jobs.

    Attributes:
        job_id: The current job, or "" without Slurm.
        job_ids: All of the run's jobs, newest last.
        log: The current job's output file.
        heartbeat_at: The Unix time of the last heartbeat.
        gpu_hours: Allocated GPU hours, including idle time.
        launch_overhead_s: `first_turn_after_s` minus engine and trainer startup.
        first_error: The first error since the run last made progress.
        incidents: Recent problems, including those the run recovered from.
        first_turn_after_s: The time from GPU allocation to the first generation request.
        waiting_for: One line per thing that the run is waiting for.
        start_times_s: Each component's latest startup time.
        prediction: The last step's measured and predicted times, and any slow stages.
    """

    phase: Phase = "new"
    step: int = 0
    total_steps: int = 0
    progress: str = ""
    job_id: str = ""
    job_ids: list[str] = field(default_factory=list)
    log: str = ""
    host: str = ""
    pid: int = 0
    heartbeat_at: float = 0.0
    gpu_hours: float = 0.0
    launch_overhead_s: float | None = None
    exit_status: int | None = None
    first_error: str = ""
    incidents: list[str] = field(default_factory=list)
    first_turn_after_s: float | None = None
    waiting_for: list[str] = field(default_factory=list)
    start_times_s: dict[str, float] = field(default_factory=dict)
    prediction: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, root: Path) -> Self:
        """Load `status.json` from `root`, or return a new state if unreadable, so it never blocks a resume.

        Unknown keys are ignored, and missing keys get their defaults.
        """
        try:
            stored = json.loads((root / STATE_FILE).read_bytes())
            return cls(
                **{each.name: stored[each.name] for each in dataclasses.fields(cls) if each.name in stored}
            )
        except (OSError, ValueError, TypeError):
            return cls()

    def write(self, root: Path) -> None:
        """Write `status.json` atomically, keeping only recent incidents. Raises OSError."""
        del self.incidents[:-_INCIDENTS_KEPT]
        self.first_error = without_secrets(self.first_error)
        self.incidents = [*map(without_secrets, self.incidents)]
        write_json(root / STATE_FILE, {VERSION_KEY: STATE_VERSION, **dataclasses.asdict(self)})

    def begin(self, root: Path, phase: Phase, job_id: str, total_steps: int, log: str = "") -> None:
        """Reset the status for a new submission or driver, and discard any pending stop request."""
        self.phase, self.job_id, self.total_steps, self.log = phase, job_id, total_steps, log
        self.exit_status, self.launch_overhead_s, self.first_error, self.progress = None, None, "", ""
        self.first_turn_after_s, self.waiting_for, self.start_times_s, self.prediction = None, [], {}, []
        self.host, self.pid = socket.gethostname(), os.getpid()
        (root / STOP_FILE).unlink(missing_ok=True)
        if job_id and job_id not in self.job_ids:
            self.job_ids.append(job_id)
            with contextlib.suppress(OSError):  # Home may be read-only on compute nodes.
                _job_entry(job_id).parent.mkdir(parents=True, exist_ok=True)
                _job_entry(job_id).write_text(str(root.resolve()), encoding="utf-8")

    @property
    def has_driver(self) -> bool:
        """Whether the stored phase implies that a driver process is running."""
        return self.phase in ("starting", "running", "saving")

    def driver_is_gone(self, now: float) -> bool:
        """Return whether the driver is dead: its process is gone from this host, or its heartbeat is too old.

        `now` is a Unix time.
        """
        if self.host == socket.gethostname() and not Path(f"/proc/{self.pid}").exists():
            return True
        return now - self.heartbeat_at > _DEAD_AFTER_S


def folder_of_job(job_id: str) -> Path:
    """Return the folder of the run that a Slurm job ran. Raises UserError if unknown."""
    with contextlib.suppress(OSError):
        root = Path(_job_entry(job_id).read_text(encoding="utf-8"))
        if job_id in RunState.read(root).job_ids:  # Job IDs are reused, also across clusters.
            return root
    raise UserError(f"job {job_id}: no run of yours is known to have begun in it; name the run's folder")


def _job_entry(job_id: str) -> Path:
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state") / "libra" / "jobs" / job_id


def request_stop(root: Path, *, save: bool) -> None:
    """Ask the run's driver to stop. With `save`, it first finishes the train step and checkpoints."""
    (root / STOP_FILE).write_text("save" if save else "now", encoding="utf-8")


def stop_requested(root: Path) -> str:
    """Return the pending stop request: "save", "now", or "" if there is none."""
    try:
        return (root / STOP_FILE).read_text(encoding="utf-8")
    except OSError:
        return ""

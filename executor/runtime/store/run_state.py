"""How a run is doing, for people and programs on other machines: `status.json`, and requests to stop.

Only who holds the folder's lock writes the state, whole or not at all. Both go by the run's folder, so `status` and
`stop` work from any machine that sees it, with or without Slurm.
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

from executor.runtime.store.run_folder import STATE_FILE, STOP_FILE, write_json
from libra.core.errors import UserError
from libra.record.versions import VERSION_KEY

Phase = Literal["new", "submitted", "starting", "running", "saving", "requeued", "done", "stopped", "failed"]

STATE_VERSION: Final = 1
GOES_ON: Final = "the same command resumes from the newest checkpoint"
_DEAD_AFTER_S: Final = 300.0
"""Without a heartbeat, seen from another machine: far above NFS's 60 s of cached attributes (nfs(5), acregmax)."""
_INCIDENTS_KEPT: Final = 50


class Exit(IntEnum):
    """Exit statuses of `python -m executor` (docs/reference/operations.md). CUT_OFF is EX_TEMPFAIL of sysexits.h."""

    DONE = 0
    FAILED = 1
    REFUSED = 2
    CUT_OFF = 75
    STOPPED = 130


@dataclass
class RunState:
    """Over all attempts and jobs.

    job_ids: in which it ran, the newest last. job_id: the one of now, empty without Slurm. log: its output.
    heartbeat_at: seconds since the epoch. gpu_hours: allocated, idle ones included. launch_overhead_s: from the
    allocation to the first turn, without the start of engines and trainer. first_error: since the last progress.
    incidents: the latest troubles, survived ones included. first_turn_after_s: from the allocation to the first turn.
    waiting_for: a line for each wait under way. start_times_s: how long each component last took to start.
    prediction: the last step's measured and predicted times, and a line for each stage that is slow.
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
        """Of the run in `root`; a new one where none can be read, for it must never keep a run from going on.

        Keys that this version does not know are skipped, and missing ones have their defaults.
        """
        try:
            stored = json.loads((root / STATE_FILE).read_bytes())
            return cls(
                **{each.name: stored[each.name] for each in dataclasses.fields(cls) if each.name in stored}
            )
        except (OSError, ValueError, TypeError):
            return cls()

    def write(self, root: Path) -> None:
        """Raises OSError."""
        del self.incidents[:-_INCIDENTS_KEPT]
        write_json(root / STATE_FILE, {VERSION_KEY: STATE_VERSION, **dataclasses.asdict(self)})

    def begin(self, root: Path, phase: Phase, job_id: str, total_steps: int, log: str = "") -> None:
        """A submission, or a driver, takes the run over. What was asked of the one before is void."""
        self.phase, self.job_id, self.total_steps, self.log = phase, job_id, total_steps, log
        self.exit_status, self.launch_overhead_s, self.first_error, self.progress = None, None, "", ""
        self.first_turn_after_s, self.waiting_for, self.start_times_s, self.prediction = None, [], {}, []
        self.host, self.pid = socket.gethostname(), os.getpid()
        (root / STOP_FILE).unlink(missing_ok=True)
        if job_id and job_id not in self.job_ids:
            self.job_ids.append(job_id)
            with contextlib.suppress(OSError):  # a home that compute nodes may not write to
                _job_entry(job_id).parent.mkdir(parents=True, exist_ok=True)
                _job_entry(job_id).write_text(str(root.resolve()), encoding="utf-8")

    @property
    def has_driver(self) -> bool:
        """Whether one should be at work, by what it wrote last."""
        return self.phase in ("starting", "running", "saving")

    def driver_is_gone(self, now: float) -> bool:
        """By its process where that is on this machine, and by its heartbeat. now: seconds since the epoch."""
        if self.host == socket.gethostname() and not Path(f"/proc/{self.pid}").exists():
            return True
        return now - self.heartbeat_at > _DEAD_AFTER_S


def folder_of_job(job_id: str) -> Path:
    """The run that was in this job. Raises UserError."""
    with contextlib.suppress(OSError):
        root = Path(_job_entry(job_id).read_text(encoding="utf-8"))
        if job_id in RunState.read(root).job_ids:  # ids come again, and on other clusters
            return root
    raise UserError(f"job {job_id}: no run of yours is known to have begun in it; name the run's folder")


def _job_entry(job_id: str) -> Path:
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state") / "libra" / "jobs" / job_id


def request_stop(root: Path, *, save: bool) -> None:
    """Ask the run's driver to end. save: after the train step under way, with a checkpoint."""
    (root / STOP_FILE).write_text("save" if save else "now", encoding="utf-8")


def stop_requested(root: Path) -> str:
    """`save`, `now`, or nothing."""
    try:
        return (root / STOP_FILE).read_text(encoding="utf-8")
    except OSError:
        return ""

"""A write-ahead journal that preserves the run record if the driver is killed.

Parquet files are unreadable until closed, so each controller step is also appended to a journal
(`libra.record.journal`). A report, or the next attempt at the run, rebuilds the record from it. A kill loses
only the steps since the engines' metrics were last polled.
"""

import contextlib
import os
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Self

from executor.system import progress
from executor.system.liveness import still_working
from libra.core.actions import Step
from libra.core.events import MetricsSampled, RunStarted, TrainStepFinished
from libra.record.journal import (
    attempt_writer,
    header_line,
    rebuild,
    step_line,
)
from libra.record.manifest import HostInfo, RunInfo
from libra.system.attempts import RECOVERED, journals_in


class JournaledRecord:
    """A context manager that writes a run attempt's record, with a write-ahead log (journal) in case of a kill.

    Args:
        attempt: The directory for the record.
        if_killed: The manifest to use if the record has to be rebuilt from the journal.
        files: Extra files to store beside the tables, by name.

    Attributes:
        is_whole: False once a step has failed to be written.
    """

    def __init__(self, attempt: Path, if_killed: RunInfo, files: Mapping[str, bytes]) -> None:
        self.is_whole = True
        self._writer = attempt_writer(attempt, files)
        self._path = attempt.with_name(f".{attempt.name}.journal")
        self._journal = self._path.open("wb")
        self._journal.write(header_line(if_killed, files))

    def append(self, step: Step) -> None:
        """Record a controller step.

        After a failed write, all later steps are discarded, because a record with a gap cannot be replayed.
        """
        if not self.is_whole:
            return
        self.is_whole = False
        self._journal.write(step_line(step))
        if isinstance(step.event, RunStarted | TrainStepFinished | MetricsSampled):
            self._journal.flush()
        self._writer.append(step)
        self.is_whole = True

    def sync(self) -> None:
        """Flush and fsync the write-ahead log, so that the controller steps so far survive a machine crash.

        This ensures that the record includes the trajectories behind every checkpoint.
        """
        if not self._journal.closed:
            self._journal.flush()
            os.fsync(self._journal)

    def close(self, info: RunInfo, host: HostInfo, known: dict[str, float] | None = None) -> dict[str, float]:
        """Finalize the run record, delete its write-ahead log and return the summary metrics.

        Args:
            known: Additional metrics that only the driver can supply.
        """
        metrics = self._writer.close(info, host, bounds=known)
        self._journal.close()
        self._path.unlink()
        return metrics

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._writer.abort()
        with contextlib.suppress(OSError):  # The disk is full, which is already being reported.
            self._journal.close()


def recover(attempts: Path) -> None:
    """Rebuild the run record of each killed attempt from its write-ahead log (journal), then delete that log.

    Also delete the temporary records that readers, such as reports, have rebuilt for themselves.

    Raises:
        UserError: If this version cannot read a journal. That journal is kept.
    """
    for name, path in journals_in(attempts).items():
        if not (attempts / name).exists():
            with progress.stage("driver", f"rebuilding the record of killed attempt {name}"):
                rebuild(path, attempts / name, still_working)
        path.unlink()
    shutil.rmtree(attempts / RECOVERED, ignore_errors=True)

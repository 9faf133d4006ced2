"""A write-ahead journal that preserves an attempt's record when the driver is killed.

Parquet files are unreadable until closed, so each step is also appended to a journal (`libra.record._journal`), from
which a report or the next attempt rebuilds the record. A kill loses only the steps since the last poll of engines.
Every step before a `sync` survives a crash of the machine too, so no checkpoint lacks its trajectories.
"""

import contextlib
import os
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Self

from executor.system import _progress
from executor.system.liveness import still_working
from libra.core.events import MetricsSampled, RunStarted, TrainStepFinished
from libra.core.step import Step
from libra.record._journal import JOURNAL_VERSION as JOURNAL_VERSION  # released under this module
from libra.record._journal import Journal as Journal
from libra.record._journal import attempt_writer, rebuild
from libra.record._journal import header_line as header_line
from libra.record._journal import read_journal as read_journal
from libra.record._journal import step_line as step_line
from libra.record.manifest import HostInfo, RunInfo
from libra.system.attempts import RECOVERED, journals_in


class JournaledRecord:
    """Use as a context manager. if_killed: the manifest of a recovered record. files: beside the tables, by name.

    is_whole: false once a step could not be written.
    """

    def __init__(self, attempt: Path, if_killed: RunInfo, files: Mapping[str, bytes]) -> None:
        self.is_whole = True
        self._writer = attempt_writer(attempt, files)
        self._path = attempt.with_name(f".{attempt.name}.journal")
        self._journal = self._path.open("wb")
        self._journal.write(header_line(if_killed, files))

    def append(self, step: Step) -> None:
        """Record a step. After one has failed, later ones are left out, because a record with a gap cannot replay."""
        if not self.is_whole:
            return
        self.is_whole = False
        self._journal.write(step_line(step))
        if isinstance(step.event, RunStarted | TrainStepFinished | MetricsSampled):
            self._journal.flush()
        self._writer.append(step)
        self.is_whole = True

    def sync(self) -> None:
        """See the module."""
        if not self._journal.closed:
            self._journal.flush()
            os.fsync(self._journal)

    def close(self, info: RunInfo, host: HostInfo, known: dict[str, float] | None = None) -> dict[str, float]:
        """See `RunWriter.close`. known: the metrics that only the driver knows."""
        figures = self._writer.close(info, host, bounds=known)
        self._journal.close()
        self._path.unlink()
        return figures

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._writer.abort()
        with contextlib.suppress(OSError):  # a full disk, which is being told already
            self._journal.close()


def recover(attempts: Path) -> None:
    """Make the record of each attempt in this folder that has left a journal, and remove the copies of reports.

    Raises UserError for a journal that this version cannot read, and keeps it.
    """
    for name, path in journals_in(attempts).items():
        if not (attempts / name).exists():
            with _progress.stage("driver", f"rebuilding the record of killed attempt {name}"):
                rebuild(path, attempts / name, still_working)
        path.unlink()
    shutil.rmtree(attempts / RECOVERED, ignore_errors=True)

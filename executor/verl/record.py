"""The run record of a verl job: a folder with one subfolder per launch, as for a Libra run.

While the job runs, only a journal (an event log) is written, so memory use does not grow and a kill loses
nothing that was reported. The process that launches verl writes the journal's header, and Libra's Ray actor
appends the events. At the end, the launching process converts the journal to tables. If the job was killed,
reading the record does so.
"""

import dataclasses
import sys
from collections.abc import Mapping
from contextlib import suppress
from io import BufferedReader
from pathlib import Path
from typing import Final, cast

from libra.core.errors import UserError
from libra.core.ids import EndReason
from libra.record.journal import header_line, read_journal, rebuild
from libra.record.manifest import RunInfo
from libra.system import atomic
from libra.system.attempts import ATTEMPTS, LOCK_FILE, RUN_FILE, journals_in
from libra.system.locks import take_lock

_MAX_REASON: Final = 600
_SPARE_BYTES: Final = 12 * _MAX_REASON
"""Padding after the header, so that a warning fits even on a full disk. JSON needs up to 12 bytes per character."""


def say(line: str) -> None:
    """Print a line to the job's stderr log, ignoring write errors such as a full disk."""
    with suppress(OSError):
        sys.stderr.write(f"libra: {line}\n")
        sys.stderr.flush()


def fallback_warning(reason: str, *, routes: bool = True) -> str:
    """Return the warning to log and record when Libra stops routing or recording the job."""
    what = "routing fell back to verl's own, and the record ends there" if routes else "the record ends early"
    return f"{what}: {reason}"[:_MAX_REASON]


def mark_fallback(journal: Path, reason: str, *, routes: bool = True) -> None:
    """Store a warning in the run's event log `journal` that Libra has stopped routing or recording.

    The file's header is rewritten in place. Only the first warning is kept.
    """
    with suppress(OSError), journal.open("r+b") as file:
        stored = read_journal(cast(BufferedReader, file))
        if stored is not None and not stored.info.warnings:
            info = dataclasses.replace(stored.info, warnings=(fallback_warning(reason, routes=routes),))
            file.seek(0)
            file.write(header_line(info, stored.files).rstrip())


def job_file(journal: Path) -> Path:
    """Return the path of the pickled job settings for Libra's driver, which is next to the event log `journal`."""
    return journal.with_suffix(".job")


class Attempt:
    """The run record of one launch of a verl job, which locks the output folder until `close`.

    The constructor raises UserError or OSError if the folder is unusable.
    """

    def __init__(self, out: Path, info: RunInfo, files: Mapping[str, bytes], job: bytes) -> None:
        attempts = out / ATTEMPTS
        is_ours = attempts.is_dir() and not (out / RUN_FILE).exists()
        if out.exists() and not is_ours and any(out.iterdir()):
            raise UserError("has files that are no record of a verl job", place=out, fix="give another out")
        attempts.mkdir(parents=True, exist_ok=True)
        if (lock := take_lock(out / LOCK_FILE)) is None:
            raise UserError("another job is recording there", place=out, fix="give another out")
        names = [*journals_in(attempts), *(path.name for path in attempts.iterdir())]
        number = 1 + max((int(name) for name in names if name.isdecimal()), default=0)
        self._lock, self._folder = lock, attempts / f"{number:03d}"
        self.journal = attempts / f".{self._folder.name}.journal"
        atomic.write_file(job_file(self.journal), job)
        self.journal.write_bytes(header_line(info, files).rstrip() + b" " * _SPARE_BYTES + b"\n")

    def close(self, reason: EndReason) -> None:
        """Convert the event log to the record's tables, repeat any stored warning, and unlock the folder.

        If the conversion fails, the log is kept.
        """
        try:
            job_file(self.journal).unlink(missing_ok=True)
            with self.journal.open("rb") as file:
                stored = read_journal(file)
                assert stored is not None
                is_empty = next(stored.steps, None) is None
            for warning in stored.info.warnings:
                say(f"WARNING: {warning}")
            if is_empty:
                say("nothing was recorded, because the job did not get as far as its first rollout")
            else:
                say(f"writing the record to {self._folder}")
                rebuild(self.journal, self._folder, ended=reason)
            self.journal.unlink()
        except (OSError, UserError) as error:
            say(
                f"WARNING: the record was not written ({error}); reading its folder rebuilds it from the journal"
            )
        finally:
            self._lock.let_go()

"""The folder of a real run: every attempt at it is a run directory of its own, `attempts/001`, `attempts/002`, ..."""

import json
import shlex
from contextlib import suppress
from pathlib import Path

from libra.core.errors import UserError

ATTEMPTS = "attempts"
RUN_FILE = "run.json"
STATE_FILE = "status.json"
LOCK_FILE = ".lock"
HOST_JOB_FILE = "job.json"
"""In the record of another framework's job: the settings, by key path, under which the simulator plays that job."""
RECOVERED = ".recovered"
"""Below `attempts/`: the records that readers have rebuilt from journals. The next attempt removes them."""


def journals_in(attempts: Path) -> dict[str, Path]:
    """Return the journals of attempts that are running or were killed, by the attempt's name."""
    return {path.stem.removeprefix("."): path for path in sorted(attempts.glob(".*.journal"))}


def recovered_record(name: str, journal: Path) -> Path:
    """Return where a reader keeps the record of a journal. The size in the path tells if the journal has grown."""
    return journal.parent / RECOVERED / f"{name}-{journal.stat().st_size}" / name


def attempts_of(directory: Path) -> list[Path]:
    """Recorded attempts of a real run, the first one first; none where the folder is no real run's.

    Raises UserError for a real run of which no attempt has been recorded.
    """
    has_begun = (directory / ATTEMPTS).is_dir() or (directory / STATE_FILE).is_file()
    if (directory / "manifest.json").is_file() or not has_begun:
        return []
    found = [path.parent for path in (directory / ATTEMPTS).glob("[!.]*/manifest.json")]
    for name, journal in journals_in(directory / ATTEMPTS).items():
        with suppress(FileNotFoundError):  # its attempt has just ended
            if (copy := recovered_record(name, journal)).is_dir() and journal.with_name(name) not in found:
                found.append(copy)
    if not found and (directory / RUN_FILE).is_file():
        raise UserError(f"{directory}: {_why_unrecorded(directory)}")
    return sorted(found, key=lambda path: (len(path.name), path.name))  # 1000 comes after 999


def _why_unrecorded(directory: Path) -> str:
    """A driver that was killed leaves the phase that it was in, so only `status` knows whether a run is alive."""
    status = f"`python -m executor status {shlex.quote(str(directory))}`"
    try:
        phase = json.loads((directory / STATE_FILE).read_bytes())["phase"]
    except (OSError, ValueError, TypeError, KeyError):
        phase = None
    if phase in ("failed", "stopped"):
        return f"the run {phase} before any attempt was recorded; see {status}, and start it again"
    if pipelines := sorted(directory.glob(f"pipelines/*/{ATTEMPTS}")):
        return f"a fleet is recorded at its end; until then, name one pipeline, such as {pipelines[0].parent}"
    if not any(path.stat().st_size for path in journals_in(directory / ATTEMPTS).values()):
        return f"no step has finished yet; wait for the first, if {status} shows that it is alive"
    return (
        f"no attempt at this run has been recorded yet; wait for its end, if {status} shows that it is alive; "
        "if it was killed, `python -m sim replay` rebuilds its record"
    )

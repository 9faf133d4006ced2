"""The layout of a training run's folder: each start or resume is recorded in `attempts/001`, `002`, ...

Each such attempt is a run directory of its own.
"""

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
"""The file, in the record of another framework's job, that holds the config overrides for simulating it."""
RECOVERED = ".recovered"
"""The subfolder of `attempts/` for records rebuilt from write-ahead journals. The next attempt deletes it."""


def journals_in(attempts: Path) -> dict[str, Path]:
    """Return the write-ahead event logs in a run's `attempts` folder, by attempt name.

    An attempt is one start or resume of the run. Only running or killed attempts have such a log.
    """
    return {path.stem.removeprefix("."): path for path in sorted(attempts.glob(".*.journal"))}


def recovered_record(name: str, journal: Path) -> Path:
    """Return where to cache the run record that is rebuilt from an attempt's write-ahead event log.

    The path includes the log's size, so a log that has grown gets a new path.
    """
    return journal.parent / RECOVERED / f"{name}-{journal.stat().st_size}" / name


def attempts_of(directory: Path) -> list[Path]:
    """Return the folders of a training run's recorded attempts (starts and resumes), oldest first.

    The list is empty if `directory` is not a training run.

    Raises:
        UserError: If the run has no recorded attempt.
    """
    has_begun = (directory / ATTEMPTS).is_dir() or (directory / STATE_FILE).is_file()
    if (directory / "manifest.json").is_file() or not has_begun:
        return []
    found = [path.parent for path in (directory / ATTEMPTS).glob("[!.]*/manifest.json")]
    for name, journal in journals_in(directory / ATTEMPTS).items():
        with suppress(FileNotFoundError):  # The attempt has just ended and deleted its journal.
            if (copy := recovered_record(name, journal)).is_dir() and journal.with_name(name) not in found:
                found.append(copy)
    if not found and (directory / RUN_FILE).is_file():
        raise UserError(f"{directory}: {_explain_missing_record(directory)}")
    return sorted(found, key=lambda path: (len(path.name), path.name))  # Sort 1000 after 999.


def _explain_missing_record(directory: Path) -> str:
    """Return an error message that explains why a run has no recorded results yet.

    The status file of a killed run still looks alive, so the message refers the user to the `status` command.
    """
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

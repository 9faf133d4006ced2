"""The folder of a real run: every attempt at it is a run directory of its own, `attempts/001`, `attempts/002`, ..."""

import json
import shlex
from pathlib import Path

from libra.errors import UserError

ATTEMPTS = "attempts"
RUN_FILE = "run.json"
STATE_FILE = "status.json"


def attempts_of(directory: Path) -> list[Path]:
    """Recorded attempts of a real run, the first one first; none where the folder is no real run's.

    Raises UserError for a real run of which no attempt has been recorded.
    """
    has_begun = (directory / ATTEMPTS).is_dir() or (directory / STATE_FILE).is_file()
    if (directory / "manifest.json").is_file() or not has_begun:
        return []
    found = [path.parent for path in (directory / ATTEMPTS).glob("[!.]*/manifest.json")]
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
    return (
        f"no attempt at this run has been recorded yet; wait for its end, if {status} shows that it is alive"
    )

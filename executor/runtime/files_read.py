"""Tracking of the files that policies and reward functions open, to detect edits on resume."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from executor.storage.run_folder import RUN_FILE, write_json
from libra.usercode.reads import digest_of

_KEY: Final = "files_read"


def changed_files(root: Path) -> list[str]:
    """List the files that the run's policies or rewards read and that have since changed.

    Each entry is a phrase for a warning: "the content of PATH".
    """
    known = json.loads((root / RUN_FILE).read_bytes()).get(_KEY) or {}
    return [f"the content of {path}" for path, digest in known.items() if digest_of(path) != digest]


def remember_files(root: Path, paths: Iterable[str], *, afresh: bool) -> None:
    """Store the content hashes of `paths` in the run folder, so that a resume can detect edits.

    A file keeps its earlier hash unless `afresh` is set. Files inside the run folder are skipped.
    """
    stored = json.loads((root / RUN_FILE).read_bytes())
    known = {} if afresh else stored.get(_KEY) or {}
    inputs = [path for path in paths if not Path(path).is_relative_to(root.absolute())]
    files = {path: known[path] if path in known else digest_of(path) for path in inputs}
    if files != (stored.get(_KEY) or {}):
        write_json(root / RUN_FILE, {**stored, _KEY: files})

"""Remembers the files that a run's policies and rewards open by themselves, so that a resume notices an edit."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from executor.runtime.store.run_folder import RUN_FILE, write_json
from libra.system._usercode.reads import digest_of

_KEY: Final = "files_read"


def changed_files(root: Path) -> list[str]:
    """Return the remembered files of the run in `root` whose content is another now."""
    known = json.loads((root / RUN_FILE).read_bytes()).get(_KEY) or {}
    return [f"the content of {path}" for path, digest in known.items() if digest_of(path) != digest]


def remember_files(root: Path, paths: Iterable[str], *, afresh: bool) -> None:
    """Store the digest of each file that has none yet. afresh: first forget those of earlier attempts."""
    stored = json.loads((root / RUN_FILE).read_bytes())
    known = {} if afresh else stored.get(_KEY) or {}
    inputs = [path for path in paths if not Path(path).is_relative_to(root.absolute())]
    files = {path: known[path] if path in known else digest_of(path) for path in inputs}
    if files != (stored.get(_KEY) or {}):
        write_json(root / RUN_FILE, {**stored, _KEY: files})

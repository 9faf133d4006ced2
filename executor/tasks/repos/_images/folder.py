"""A folder of images: a SIF file or an unpacked image for each name, and what became of each row's true fix.

An entry appears by a rename, so none is ever half-written. `true_fixes.jsonl` only grows, and the last line about a
row counts.
"""

import hashlib
import json
import os
from functools import cached_property
from pathlib import Path
from typing import Any, Final, cast

from executor.tasks.repos._images.names import SIF, entry_name
from executor.tasks.repos.tasks import RepairTask
from libra.record.versions import VERSION_KEY, stored_version

FIXES_FILE: Final = "true_fixes.jsonl"
_VERSION: Final = 1


class ImageFolder:
    """The folder at `path`, which need not exist yet. Tasks are given with the image names of their rows."""

    def __init__(self, path: str | Path) -> None:
        self.path = Path(os.path.abspath(path))

    def entry(self, image: str, *, is_unpacked: bool) -> Path:
        """Return where the image belongs."""
        return self.path / (entry_name(image) + ("" if is_unpacked else SIF))

    def find(self, image: str) -> Path | None:
        """Return the image's folder, which starts on any machine, or else its SIF file, if it has one."""
        entries = (self.entry(image, is_unpacked=True), self.entry(image, is_unpacked=False))
        return next((entry for entry in entries if entry.exists()), None)

    def problem_of(self, task: RepairTask) -> str | None:
        """Return why the task's true fix did not earn 1, "" if it did, and None if it was not tried."""
        return self._problems.get(_key(task))

    def record(self, task: RepairTask, place: str, problem: str) -> None:
        """Store what became of a true fix. place: that of its row. Raises OSError."""
        line = {
            VERSION_KEY: _VERSION,
            "key": _key(task),
            "row": place,
            "image": task.image,
            "problem": problem,
        }
        self._problems[_key(task)] = problem
        with (self.path / FIXES_FILE).open("a+b") as file:
            if file.seek(0, os.SEEK_END) and os.pread(file.fileno(), 1, file.tell() - 1) != b"\n":
                file.write(b"\n")  # An interruption has cut the last line.
            file.write(json.dumps(line).encode() + b"\n")

    @cached_property
    def _problems(self) -> dict[str, str]:
        """Raises UserError for a newer format. A line that cannot be read leaves its row untried."""
        path, problems = self.path / FIXES_FILE, dict[str, str]()
        for text in path.read_bytes().splitlines() if path.exists() else ():
            try:
                line = json.loads(text)
            except ValueError:
                continue
            if isinstance(line, dict):
                fields = cast(dict[str, Any], line)
                stored_version(fields, path, newest=_VERSION)
                if isinstance(fields.get("problem"), str):
                    problems[str(fields.get("key"))] = fields["problem"]
        return problems


def _key(task: RepairTask) -> str:
    """Covers what decides a row's reward, so that a row that was corrected is tried again."""
    deciding = [task.image, task.issue, task.expected, task.hidden_test_command]
    return hashlib.sha256(json.dumps(deciding, sort_keys=True).encode()).hexdigest()[:32]

"""A folder of Apptainer images (SIF files or unpacked), with the test results of reference fixes.

An image is added by renaming, so none is ever half-written. `true_fixes.jsonl` is append-only, and the last
line for a dataset row wins.
"""

import hashlib
import json
import os
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final, cast

from executor.tasks.datasets.loading import Loaded, load
from executor.tasks.datasets.rows import BadRow, LeftOut, Row
from executor.tasks.repos.images.names import SIF, beside, entry_name, is_path
from executor.tasks.repos.tasks import RepairTask, data_folder, read_task
from executor.tasks.tools.private import hide
from libra.record.versions import VERSION_KEY, stored_version

FIXES_FILE: Final = "true_fixes.jsonl"
_VERSION: Final = 1

FILL_COMMAND: Final = "python -m executor images JOB"
_IMAGES: Final = "tasks' images, with their hidden tests"


class ImageFolder:
    """A folder of Apptainer images that also records whether each task's reference fix passes.

    `path` need not exist yet. The methods expect `task.image` as written in the dataset, not resolved to a
    path.
    """

    def __init__(self, path: str | Path) -> None:
        self.path = Path(os.path.abspath(path))

    def entry(self, image: str, *, is_unpacked: bool) -> Path:
        """Return the path at which an image is stored in the folder, whether or not it exists."""
        return self.path / (entry_name(image) + ("" if is_unpacked else SIF))

    def find(self, image: str) -> Path | None:
        """Return the path of a stored image, or None. Prefer the unpacked form, which starts on any machine."""
        entries = (self.entry(image, is_unpacked=True), self.entry(image, is_unpacked=False))
        return next((entry for entry in entries if entry.exists()), None)

    def problem_of(self, task: RepairTask) -> str | None:
        """Return why the task's reference fix did not earn reward 1, "" if it did, or None if it is untested."""
        return self._problems.get(_key(task))

    def record(self, task: RepairTask, place: str, problem: str) -> None:
        """Append the result of testing a task's reference fix. Raises OSError if the write fails.

        Args:
            place: The file and line of the task's row.
            problem: Why the fix failed, or "" if it passed.
        """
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
                file.write(b"\n")  # An interrupted write truncated the last line.
            file.write(json.dumps(line).encode() + b"\n")

    @cached_property
    def _problems(self) -> dict[str, str]:
        """A mapping from task hash to the reason why the task's reference fix failed, or "" if it passed.

        Unreadable lines of the results file are skipped, so their tasks count as untested. A newer file
        format raises UserError.
        """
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
    """Hash the fields that determine a task's reward, so that a corrected dataset row is tested again."""
    deciding = [task.image, task.issue, task.expected, task.hidden_test_command]
    return hashlib.sha256(json.dumps(deciding, sort_keys=True).encode()).hexdigest()[:32]


def located(image: str, data_path: str | Path, images: ImageFolder | None) -> str | None:
    """Resolve a dataset row's image to the path or name that Apptainer should start.

    A prebuilt copy in the `images` folder is preferred. If that folder is given but has no copy, only a local
    path is accepted, and any other name gives None.
    """
    if images is not None and (entry := images.find(image)):
        return str(entry)
    own = beside(image, data_folder(data_path))
    return own if images is None or is_path(own) else None


def load_with_images(
    data_path: str, images_path: str, *, skip_bad_rows: bool, skip_unsolvable: bool
) -> tuple[Loaded[RepairTask], list[str]]:
    """Load repair tasks with their images resolved, plus notes on failing or untested reference fixes.

    Args:
        images_path: The folder of prebuilt images, or "" for none.

    Raises:
        UserError: If the dataset is unusable.
    """
    images = ImageFolder(images_path) if images_path else None
    hide(_IMAGES, [images_path] if images_path else [])
    problems: list[str | None] = []

    def task_of(row: Row) -> RepairTask:
        task = read_task(row, data_folder(data_path), in_container=True)
        if (image := located(task.image, data_path, images)) is None:
            raise BadRow(f"its image {task.image} is not in {images_path}, which `{FILL_COMMAND}` fills")
        if is_path(image):
            hide(_IMAGES, [image])
        problem = images.problem_of(task) if images else ""
        if problem and skip_unsolvable:
            raise LeftOut("unsolvable")
        problems.append(problem)
        return replace(task, image=image)

    loaded = load(data_path, task_of, skip_bad_rows=skip_bad_rows)
    notes: list[str] = []
    if unsolvable := sum(map(bool, problems)):
        notes.append(
            f"the true fixes of {unsolvable:,} tasks do not earn 1 ({Path(images_path, FIXES_FILE)})"
        )
    if untried := problems.count(None):
        notes.append(f"the true fixes of {untried:,} tasks were not tried; `{FILL_COMMAND}` does that")
    return loaded, notes

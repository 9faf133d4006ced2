"""Storage of a large dataset's tasks in a temporary file, with only their offsets in memory."""

import os
import pickle
import tempfile
import weakref
from array import array
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from executor.tasks.environments.base import Task

_MAX_BYTES_IN_MEMORY: Final = 2**23


class StoredTasks(Sequence[Task]):
    """A file-backed sequence of tasks, numbered from 0 in insertion order. Call `finished` before reading."""

    def __init__(self) -> None:
        self._file = tempfile.SpooledTemporaryFile(_MAX_BYTES_IN_MEMORY)  # noqa: SIM115 - closed below
        weakref.finalize(self, self._file.close)
        self._offsets = array("q", [0])

    def add(self, task: Task) -> None:
        """Append a task, with its index as `prompt_id`. Raises OSError if the write fails."""
        task = replace(task, prompt_id=len(self))
        self._offsets.append(self._offsets[-1] + self._file.write(pickle.dumps(task)))

    def finished(self) -> Sequence[Task]:
        """Flush the file and return the tasks, as an in-memory tuple if they are small enough."""
        self._file.flush()
        if self._offsets[-1] > _MAX_BYTES_IN_MEMORY:
            return self
        self._file.seek(0)
        return tuple(pickle.load(self._file) for _ in range(len(self)))

    def __len__(self) -> int:
        return len(self._offsets) - 1

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return tuple(self[number] for number in range(len(self))[index])
        number = range(len(self))[index]
        start, end = self._offsets[number], self._offsets[number + 1]
        return pickle.loads(os.pread(self._file.fileno(), end - start, start))

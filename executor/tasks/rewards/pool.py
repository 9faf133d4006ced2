"""A process pool that runs a user's reward function.

As in plain Python, the function runs on a main thread and under an importable module name.
"""

import os
import pickle
import shutil
import sys
import tempfile
import weakref
from pathlib import Path
from typing import Any, Final, Self

from executor.tasks.environments.faults import UNKNOWN
from executor.tasks.rewards import worker
from executor.tasks.tools.queueing import waiting_for_slot
from executor.tasks.tools.result import EnvironmentFailed
from executor.tasks.workers.channel import WorkerLost
from executor.tasks.workers.pool import StartFailed, WorkerPool, WorkerSpec
from libra.usercode.loading import is_file, module_name
from libra.usercode.submitted import as_submitted

_IMPORT_TIMEOUT_S: Final = 900.0
"""The import timeout, which is long because the user's file may load a reward model."""
_MAX_TRACKED_FILES: Final = 256
"""The cap on tracked files, since a reward function may open new files in every call."""


class FailedCall(str):
    """The error message of a failed reward function call.

    Attributes:
        raised: The exception's class name, if any.
        has_place: Whether the message includes a source location.
        kind: The failure's category, from `executor.tasks.environments.faults`.
    """

    raised: str
    has_place: bool
    kind: str
    traceback: str

    def __new__(
        cls, text: str, raised: str = "", has_place: bool = False, kind: str = UNKNOWN, traceback: str = ""
    ) -> Self:
        """Create the message string and set its attributes."""
        self = super().__new__(cls, text)
        self.raised, self.has_place, self.kind, self.traceback = raised, has_place, kind, traceback
        return self


class RewardPool:
    """A pool of processes that run the reward function `attribute` from the file or module `source`.

    Attributes:
        digest: The function's code hash.
        place: The `file:line` of its definition, if known.

    Raises:
        EnvironmentFailed: If the function cannot be loaded.
    """

    def __init__(self, source: str, attribute: str) -> None:
        module, folders = self._importable(Path(source).resolve()) if is_file(source) else (source, [])
        greeting = ([*map(os.path.abspath, sys.path), *folders], module, source, attribute)
        argv = (sys.executable, "-P", "-u", worker.__file__)
        spec = WorkerSpec(argv, greeting, f"importing {source}", _IMPORT_TIMEOUT_S)
        self._workers = WorkerPool(spec, waiting_for_slot)
        try:
            parameters, self.digest, self.place = self._workers.start_first()
        except StartFailed as error:
            raise EnvironmentFailed(str(error)) from None
        self.signature = worker.signature_from(parameters)
        self._is_written: dict[str, bool] = {}

    def files_read(self) -> list[str]:
        """Return the user files that the reward function has read but never written."""
        return [path for path, is_written in self._is_written.items() if not is_written]

    def _importable(self, path: Path) -> tuple[str, list[str]]:
        """Return a module name under which any process can import the file, and the folders for `sys.path`.

        Processes that the file spawns import it by name. So if another module already has the file's name,
        this writes a differently named module that executes the file.
        """
        if (name := module_name(str(path))) == path.stem:
            return name, [str(path.parent)]
        folder, source = tempfile.mkdtemp(prefix="libra-reward-"), str(as_submitted(path))
        weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        Path(folder, f"{name}.py").write_text(
            f"__file__ = {str(path)!a}\n"
            f"exec(compile(__import__('pathlib').Path({source!a}).read_bytes(), {source!a}, 'exec'))\n"
        )
        return name, [str(path.parent), folder]

    async def call(self, arguments: dict[str, Any], limit_s: float) -> dict[str, Any] | str:
        """Call the reward function in a worker and return its scores or an error message.

        Raises:
            TimeoutError: If `limit_s` elapses.
            EnvironmentFailed: If the worker exits or cannot start.
        """
        try:
            # The arguments are pickled apart, so that a failure to unpickle them fails only this call.
            answer, read, written = await self._workers.ask(pickle.dumps(arguments), limit_s)
        except WorkerLost as error:
            raise EnvironmentFailed(f"its process ended with status {error.status}") from None
        except StartFailed as error:
            raise EnvironmentFailed(str(error)) from None
        if len(self._is_written) < _MAX_TRACKED_FILES:
            self._is_written = dict.fromkeys(read, False) | self._is_written | dict.fromkeys(written, True)
        return FailedCall(*answer) if isinstance(answer, list) else answer

    async def close(self) -> None:
        """Stop the idle processes. A busy process is killed when its call is cancelled."""
        await self._workers.close()

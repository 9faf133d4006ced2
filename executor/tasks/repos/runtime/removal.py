"""Background removal of containers and of the files that their runtime leaves behind."""

import contextlib
import os
import pwd
import select
import threading
import weakref
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from executor.tasks.tools.reaper import Reaper, run_detached

_WAIT_S: Final = 60.0
# $0 is this host's log folder and $1 the container's name. The `*` matches the per-user subfolder.
_THEN_REMOVE_LOGS: Final = 'name=$1; shift; "$@"; rm -f -- "$0"/*/"$name".out "$0"/*/"$name".err'


def then_remove_logs(argv: Sequence[str], name: str) -> list[str]:
    """Return a command that runs `argv`, then deletes the two log files of Apptainer instance `name`."""
    logs = _apptainer_folder() / "instances" / "logs" / os.uname().nodename
    return ["/bin/sh", "-c", _THEN_REMOVE_LOGS, str(logs), name, *argv]


def _apptainer_folder() -> Path:
    """Return Apptainer's config folder. Apptainer finds the home folder in the user database, not HOME."""
    if given := os.environ.get("APPTAINER_CONFIGDIR") or os.environ.get("SINGULARITY_CONFIGDIR"):
        return Path(given)
    with contextlib.suppress(KeyError):
        return Path(pwd.getpwuid(os.getuid()).pw_dir, ".apptainer")
    return Path.home() / ".apptainer"


class Removals:
    """A runner of container removal commands, which are detached so that they outlive this process.

    Under Slurm, call `wait` before exiting, because Slurm then kills all of the job's processes.
    """

    def __init__(self, reaper: Reaper) -> None:
        self._reaper = reaper
        # Each removal holds this pipe's write end as its stdin, so the pipe closes when the last one exits.
        self._pipe: list[int] = []
        self._lock = threading.RLock()  # A finalizer may call `begin` in any thread, and inside `begin`.
        weakref.finalize(self, _close_all, self._pipe).atexit = False

    def begin(self, name: str, argv: Sequence[str], is_starting: threading.Event) -> None:
        """Run the command `argv` in the background to remove the container `name`.

        If `is_starting` is set, the container may still appear later, so its removal stays scheduled to run
        again at exit.
        """
        with self._lock, contextlib.suppress(OSError):
            self._pipe[:] = self._pipe or os.pipe()
            run_detached(argv, self._pipe[1], self._reaper.environment())
            if not is_starting.is_set():
                self._reaper.discard(name)

    def wait(self) -> None:
        """Block until all started removals have finished, for at most a minute."""
        with self._lock:
            pipe, self._pipe[:] = list(self._pipe), []
        if pipe:
            os.close(pipe[1])
            ended = select.poll()
            ended.register(pipe[0])
            ended.poll(1000 * _WAIT_S)
            os.close(pipe[0])


def _close_all(files: list[int]) -> None:
    for file in files:
        os.close(file)

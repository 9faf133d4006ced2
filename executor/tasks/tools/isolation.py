"""Detection of how this machine can confine a program: with bubblewrap, with `unshare`, or not at all.

Candidates are tested with a trial run, once per `Isolation`.
"""

import asyncio
import os
import shutil
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from executor.tasks.tools import confine
from executor.tasks.tools.process import OutputLimits, run_program
from executor.tasks.tools.view import View

_TRIAL_TIMEOUT_S = 60.0
"""The trial run's timeout. It is long, because a timeout on a busy machine would have the job refused."""
# The shell forks the program instead of exec'ing it, because PID 1 of a namespace ignores most signals,
# including its own faults. The shell exits with the program's code, or 128 + N for signal N.
_PARENT: Final = ("/bin/sh", "-c", '"$@"; exit $?', "sandbox")
_CONFINE: Final = (sys.executable, "-I", "-S", "-B", confine.__file__)
_PROCESSES: Final = ("--net", "--pid", "--fork", "--kill-child")
_OPEN_PREFIXES: Final = (
    ("unshare", *_PROCESSES, "--"),
    ("unshare", "--map-root-user", *_PROCESSES, "--"),
    ("unshare", "--net", "--"),
    ("unshare", "--map-root-user", "--net", "--"),
)
"""Candidate command prefixes for a program that sees the host's files, best first."""
_BUBBLEWRAP: Final = (
    *("bwrap", "--unshare-net", "--unshare-pid", "--unshare-ipc", "--as-pid-1", "--die-with-parent"),
    *("--cap-drop", "ALL", "--dev", "/dev", "--proc", "/proc"),
)
_PROCESS_LIMIT_FLAGS: Final = ("--unshare-user", "--uid", "0", "--gid", "0", "--cap-add", "CAP_SYS_ADMIN")
"""Bubblewrap flags that let `confine` set a kernel process limit. The program itself gets no capabilities."""
_MOUNTS: Final = "{mounts}"
_UNSIZED_MOUNTS: Final = "{mounts without sizes}"
_CONFINING_PREFIXES: Final = (
    (*_BUBBLEWRAP, *_PROCESS_LIMIT_FLAGS, _MOUNTS, "--", *_CONFINE, "limit"),
    (*_OPEN_PREFIXES[0][:-1], "--mount", "--ipc", "--", *_CONFINE, _MOUNTS, "mount"),
    (*_OPEN_PREFIXES[1][:-1], "--mount", "--ipc", "--", *_CONFINE, _MOUNTS, "mount"),
    (*_BUBBLEWRAP, "--remount-ro", "/proc", _UNSIZED_MOUNTS, "--", *_CONFINE, "mounted"),
)
"""Candidate command prefixes that confine a program to a `View`, best first. The remaining arguments go to
`confine`. The last candidate is for an old kernel or a setuid bubblewrap.
"""
_NO_NETWORK: Final = ("--net", "--unshare-net")


@dataclass(frozen=True, slots=True)
class Isolation:
    """The command prefixes (bubblewrap or `unshare`) that isolate a program. Create them with `find`.

    Attributes:
        open_head: The prefix for a program that may see the host's files.
        confining_head: The prefix that confines a program to `view`, or None if this machine cannot do that.
    """

    view: View
    open_head: tuple[str, ...]
    confining_head: tuple[str, ...] | None

    @classmethod
    async def find(cls, *, network: bool, folders: Sequence[str] = ()) -> "Isolation":
        """Return the best isolation that works on this machine.

        Args:
            network: Keep network access.
            folders: The folders to show besides the system's and Python's.
        """
        view = await asyncio.to_thread(View, folders, network=network)
        confining = await _first_that_works(
            _CONFINING_PREFIXES, network, lambda head: _expand_prefix(head, view, None, (), 8)
        )
        return cls(view, await _first_that_works(_OPEN_PREFIXES, network, list) or (), confining)

    def unconfined(self) -> list[str]:
        """Return the command prefix that takes away only the network and other processes, if it can."""
        return [*self.open_head, *_PARENT]

    def confined(self, folder: str | None, readable: Sequence[str], max_processes: int) -> list[str]:
        """Return the command prefix that confines a program, which needs a `confining_head`.

        Args:
            folder: The writable working folder, or None to start in `/`.
            readable: Further paths to show.
        """
        assert self.confining_head is not None
        return _expand_prefix(self.confining_head, self.view, folder, readable, max_processes)

    @property
    def name(self) -> str:
        """A label for what is isolated, such as `net+pid+files`, or `session` if nothing is."""
        parts = {"net": _NO_NETWORK, "pid": ("--pid", "--unshare-pid")}
        head = self.confining_head or self.open_head
        found = [name for name, options in parts.items() if set(options) & set(head)]
        return "+".join([*found, *(["files"] if self.confining_head else [])]) or "session"


async def _first_that_works(
    heads: Sequence[tuple[str, ...]], network: bool, whole: Callable[[tuple[str, ...]], list[str]]
) -> tuple[str, ...] | None:
    """Return the first sandbox command prefix in `heads` that passes a trial run, or None.

    Args:
        network: Keep network access, by removing the flags that disable it.
        whole: Turns a prefix template into a runnable command.
    """
    limits, env = OutputLimits(1, 1 << 20), {"PATH": os.defpath}
    for head in heads:
        if network:
            head = tuple(part for part in head if part not in _NO_NETWORK)
        # The prefix must be able to run this interpreter.
        trial = [*whole(head), sys.executable, "-I", "-S", "-c", ""]
        if (
            shutil.which(head[0], path=os.defpath)
            and (await run_program(trial, b"", "/", _TRIAL_TIMEOUT_S, limits, env)).exit_code == 0
        ):
            return head
    return None


def _expand_prefix(
    head: Sequence[str], view: View, folder: str | None, readable: Sequence[str], max_processes: int
) -> list[str]:
    """Turn the template `head` into the command prefix that confines a program to `view` and `folder`."""
    mounts = view.mounts(folder, readable, is_sized=_MOUNTS in head)
    line = [word for part in head for word in (mounts if part in (_MOUNTS, _UNSIZED_MOUNTS) else [part])]
    return [*line, folder or "/", str(max_processes), "--"]


class FoundOnce:
    """Detects the machine's sandbox isolation on first use and caches the result."""

    def __init__(self, *, network: bool, folders: Sequence[str] = ()) -> None:
        self._network, self._folders = network, folders
        self._looking = asyncio.Lock()
        self._found: Isolation | None = None

    async def get(self) -> Isolation:
        """Return the isolation, detecting it on the first call. Concurrent callers wait for that result."""
        async with self._looking:
            if self._found is None:
                self._found = await Isolation.find(network=self._network, folders=self._folders)
        return self._found

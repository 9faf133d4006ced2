"""Detection of the best sandbox isolation on this machine: bubblewrap, `unshare` or none.

Candidates are tested with a trial run, once per `Isolation`.
"""

import asyncio
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from executor.tasks.tools import confine
from executor.tasks.tools.process import OutputLimits, run_program

_TRIAL_TIMEOUT_S = 60.0
"""The trial run's timeout. It is long, because a timeout on a busy machine would cost the whole run its isolation."""
_NEEDED: Final = (sys.prefix, sys.base_prefix, str(Path(__file__).parents[2]))
"""The paths of Python and Libra's scripts, which stay readable even if installed under a temporary folder."""
_TRIAL_FOLDER: Final = "/usr"
# The shell forks the program instead of exec'ing it, because PID 1 of a namespace ignores most signals,
# including its own faults. The shell exits with the program's code, or 128 + N for signal N.
_PARENT: Final = ("/bin/sh", "-c", '"$@"; exit $?', "sandbox")
_CONFINE: Final = (sys.executable, "-I", "-S", "-B", confine.__file__)
_PROCESSES: Final = ("--net", "--pid", "--fork", "--kill-child")
_PREFIXES_WITHOUT_FOLDER: Final = (
    ("unshare", *_PROCESSES, "--"),
    ("unshare", "--map-root-user", *_PROCESSES, "--"),
    ("unshare", "--net", "--"),
    ("unshare", "--map-root-user", "--net", "--"),
)
"""Candidate command prefixes for a program without a working folder, best first. The first that works is used."""
_BUBBLEWRAP: Final = (
    *("bwrap", "--unshare-net", "--unshare-pid", "--unshare-ipc", "--as-pid-1", "--die-with-parent"),
    *("--cap-drop", "ALL", "--ro-bind", "/", "/", "--dev", "/dev", "--proc", "/proc"),
)  # fmt: skip
_FOLDER: Final = ("--bind", "{folder}", "{folder}", "--", *_CONFINE)
_PROCESS_LIMIT_FLAGS: Final = ("--unshare-user", "--uid", "0", "--gid", "0", "--cap-add", "CAP_SYS_ADMIN")
"""Bubblewrap flags that let `confine` set a kernel process limit. The program itself gets no capabilities."""
_PREFIXES_WITH_FOLDER: Final = (
    (*_BUBBLEWRAP, *_PROCESS_LIMIT_FLAGS, "{sized}", *_FOLDER, "limit"),
    (*_PREFIXES_WITHOUT_FOLDER[0][:-1], "--mount", "--ipc", "--", *_CONFINE, "mount"),
    (*_PREFIXES_WITHOUT_FOLDER[1][:-1], "--mount", "--ipc", "--", *_CONFINE, "mount"),
    (*_BUBBLEWRAP, "--remount-ro", "/proc", "{hidden}", *_FOLDER, "mounted"),
)
"""Candidate command prefixes for a program that may write only to its working folder, best first. The
remaining arguments go to `confine`. The last candidate is for an old kernel or a setuid bubblewrap.
"""
_NO_NETWORK: Final = ("--net", "--unshare-net")


@dataclass(frozen=True, slots=True)
class Isolation:
    """The command prefixes (bubblewrap or `unshare`) that isolate a program. Create them with `find`.

    Attributes:
        open_head: The prefix for a program without a working folder.
        folder_head: The prefix that confines a program's writes to its working folder, or None if this
            machine cannot do that.
    """

    open_head: tuple[str, ...]
    folder_head: tuple[str, ...] | None

    @classmethod
    async def find(cls, *, network: bool) -> "Isolation":
        """Return the best isolation that works on this machine, keeping network access if `network` is true."""
        in_folder = await _first_that_works(
            _PREFIXES_WITH_FOLDER, network, lambda head: _expand_prefix(head, _TRIAL_FOLDER, (), 8)
        )
        return cls(await _first_that_works(_PREFIXES_WITHOUT_FOLDER, network, list) or (), in_folder)

    def head(self, folder: str | None, hidden: Sequence[str], max_processes: int) -> list[str]:
        """Return the command prefix that isolates a program.

        `hidden` (folders that appear empty) and `max_processes` apply only if the program has a working
        `folder` and this machine can confine it there.
        """
        if folder is None or self.folder_head is None:
            return [*self.open_head, *_PARENT]
        return _expand_prefix(self.folder_head, folder, hidden, max_processes)

    @property
    def name(self) -> str:
        """A label for what is isolated, such as `net+pid+files`, or `session` if nothing is."""
        parts = {"net": _NO_NETWORK, "pid": ("--pid", "--unshare-pid")}
        head = self.folder_head or self.open_head
        found = [name for name, options in parts.items() if set(options) & set(head)]
        return "+".join([*found, *(["files"] if self.folder_head else [])]) or "session"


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


def _expand_prefix(head: Sequence[str], folder: str, hidden: Sequence[str], max_processes: int) -> list[str]:
    """Turn the template `head` into the command prefix that confines a program to `folder`."""
    places = list(dict.fromkeys((*confine.HIDDEN, tempfile.gettempdir(), *hidden)))
    tmpfs = ("--size", str(confine.TMP_BYTES), "--tmpfs") if "{sized}" in head else ("--tmpfs",)
    # A symlink cannot be mounted over, so use its target.
    targets = dict.fromkeys(os.path.realpath(place) for place in places if Path(place).is_dir())
    empty = [word for place in targets for word in (*tmpfs, place)]
    shown = [path for path in dict.fromkeys(_NEEDED) if _can_be_shown(Path(path), places)]
    empty += [word for path in shown for word in ("--ro-bind", path, path)]
    line: list[str] = []
    for part in head:
        line += empty if part in ("{hidden}", "{sized}") else [part.replace("{folder}", folder)]
    return [*line, folder, os.pathsep.join(places), os.pathsep.join(shown), str(max_processes), "--"]


def _can_be_shown(path: Path, hidden: Sequence[str]) -> bool:
    """Return whether `path` is inside one of the sandbox's `hidden` folders and contains none of them.

    Only such a path can be made visible again without exposing a hidden folder.
    """
    return any(map(path.is_relative_to, hidden)) and not any(
        Path(place).is_relative_to(path) for place in hidden
    )


class FoundOnce:
    """Detects the machine's sandbox isolation on first use and caches the result."""

    def __init__(self, *, network: bool) -> None:
        self._network = network
        self._looking = asyncio.Lock()
        self._found: Isolation | None = None

    async def get(self) -> Isolation:
        """Return the isolation, detecting it on the first call. Concurrent callers wait for that result."""
        async with self._looking:
            if self._found is None:
                self._found = await Isolation.find(network=self._network)
        return self._found

"""What this machine has to keep a program apart: bubblewrap, or namespaces by `unshare`, or nothing.

Guarantees that what is chosen has been tried: the best that works here, found out once for each `Isolation`.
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

_TRY_S = 60.0
"""Long, since a trial that a busy machine delays beyond it costs the whole run its isolation."""
_NEEDED: Final = (sys.prefix, sys.base_prefix, str(Path(__file__).parents[2]))
"""The interpreter and our own programs, which stay readable where they are installed among temporary files."""
_TRIAL_FOLDER: Final = "/usr"
# The program is a child of this shell and not its successor: the first process of a process id namespace ignores most
# signals, its own faults included. The shell ends as the program did, with 128 + N for signal N.
_PARENT: Final = ("/bin/sh", "-c", '"$@"; exit $?', "sandbox")
_CONFINE: Final = (sys.executable, "-I", "-S", "-B", confine.__file__)
_PROCESSES: Final = ("--net", "--pid", "--fork", "--kill-child")
_OPEN: Final = (
    ("unshare", *_PROCESSES, "--"),
    ("unshare", "--map-root-user", *_PROCESSES, "--"),
    ("unshare", "--net", "--"),
    ("unshare", "--map-root-user", "--net", "--"),
)
"""For a program that needs no folder: heads of its command line, best first; the first that works is taken."""
_BUBBLEWRAP: Final = (
    *("bwrap", "--unshare-net", "--unshare-pid", "--unshare-ipc", "--as-pid-1", "--die-with-parent"),
    *("--cap-drop", "ALL", "--ro-bind", "/", "/", "--dev", "/dev", "--proc", "/proc"),
)  # fmt: skip
_FOLDER: Final = ("--bind", "{folder}", "{folder}", "--", *_CONFINE)
_MAY_LIMIT: Final = ("--unshare-user", "--uid", "0", "--gid", "0", "--cap-add", "CAP_SYS_ADMIN")
"""Lets `confine` have the kernel bound the processes of its namespace. The program gets no capability."""
_IN_FOLDER: Final = (
    (*_BUBBLEWRAP, *_MAY_LIMIT, "{sized}", *_FOLDER, "limit"),
    (*_OPEN[0][:-1], "--mount", "--ipc", "--", *_CONFINE, "mount"),
    (*_OPEN[1][:-1], "--mount", "--ipc", "--", *_CONFINE, "mount"),
    (*_BUBBLEWRAP, "--remount-ro", "/proc", "{hidden}", *_FOLDER, "mounted"),
)
"""For one that may write in its folder only, best first; `confine` takes the rest of the line. The last is for an old
kernel or a setuid bubblewrap."""
_NO_NETWORK: Final = ("--net", "--unshare-net")


@dataclass(frozen=True, slots=True)
class Isolation:
    """open_head: before a program that has no folder. folder_head: before one that has; None where none works.

    Make it with `find`.
    """

    open_head: tuple[str, ...]
    folder_head: tuple[str, ...] | None

    @classmethod
    async def find(cls, *, network: bool) -> "Isolation":
        """The best that works here. network: the program keeps the machine's."""
        in_folder = await _first_that_works(
            _IN_FOLDER, network, lambda head: _filled(head, _TRIAL_FOLDER, (), 8)
        )
        return cls(await _first_that_works(_OPEN, network, list) or (), in_folder)

    def head(self, folder: str | None, hidden: Sequence[str], max_processes: int) -> list[str]:
        """What goes before the program's own command line. hidden: folders that it shall find empty."""
        if folder is None or self.folder_head is None:
            return [*self.open_head, *_PARENT]
        return _filled(self.folder_head, folder, hidden, max_processes)

    @property
    def name(self) -> str:
        """Of what is kept apart, such as `net+pid+files`; `session` where nothing is."""
        parts = {"net": _NO_NETWORK, "pid": ("--pid", "--unshare-pid")}
        head = self.folder_head or self.open_head
        found = [name for name, options in parts.items() if set(options) & set(head)]
        return "+".join([*found, *(["files"] if self.folder_head else [])]) or "session"


async def _first_that_works(
    heads: Sequence[tuple[str, ...]], network: bool, whole: Callable[[tuple[str, ...]], list[str]]
) -> tuple[str, ...] | None:
    """whole: makes a head one that can be run. network: without what takes it away."""
    limits, env = OutputLimits(1, 1 << 20), {"PATH": os.defpath}
    for head in heads:
        if network:
            head = tuple(part for part in head if part not in _NO_NETWORK)
        # This interpreter must run behind it.
        trial = [*whole(head), sys.executable, "-I", "-S", "-c", ""]
        if (
            shutil.which(head[0], path=os.defpath)
            and (await run_program(trial, b"", "/", _TRY_S, limits, env)).exit_code == 0
        ):
            return head
    return None


def _filled(head: Sequence[str], folder: str, hidden: Sequence[str], max_processes: int) -> list[str]:
    """The head with its places, and what `confine` is told."""
    places = list(dict.fromkeys((*confine.HIDDEN, tempfile.gettempdir(), *hidden)))
    tmpfs = ("--size", str(confine.TMP_BYTES), "--tmpfs") if "{sized}" in head else ("--tmpfs",)
    # A link cannot be mounted over, so its target is.
    targets = dict.fromkeys(os.path.realpath(place) for place in places if Path(place).is_dir())
    empty = [word for place in targets for word in (*tmpfs, place)]
    shown = [path for path in dict.fromkeys(_NEEDED) if _can_be_shown(Path(path), places)]
    empty += [word for path in shown for word in ("--ro-bind", path, path)]
    line: list[str] = []
    for part in head:
        line += empty if part in ("{hidden}", "{sized}") else [part.replace("{folder}", folder)]
    return [*line, folder, os.pathsep.join(places), os.pathsep.join(shown), str(max_processes), "--"]


def _can_be_shown(path: Path, hidden: Sequence[str]) -> bool:
    """Whether it lies in a hidden place and holds none, which would show with it."""
    return any(map(path.is_relative_to, hidden)) and not any(
        Path(place).is_relative_to(path) for place in hidden
    )


class FoundOnce:
    """Looks for the isolation when it is first needed."""

    def __init__(self, *, network: bool) -> None:
        self._network = network
        self._looking = asyncio.Lock()
        self._found: Isolation | None = None

    async def get(self) -> Isolation:
        """The isolation; whoever asks meanwhile waits."""
        async with self._looking:
            if self._found is None:
                self._found = await Isolation.find(network=self._network)
        return self._found

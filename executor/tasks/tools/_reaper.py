"""Removes containers and folders after their owner was killed, even by SIGKILL.

The reaper is a process in a session of its own. Its owner sends it cleanup commands through a pipe, and withdraws
those that it has run itself. When the pipe closes, the reaper runs the rest. This file is its program.
"""

import contextlib
import json
import subprocess
import sys
import time
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import IO, Final

_PAUSES_S: Final = (0, 2, 10, 50)
"""Each command is repeated, because a container that was starting may appear after its first removal."""
_COMMAND_S: Final = 120
_AT_ONCE: Final = 16
_DETACH: Final = 'exec 3<&0; "$@" <&3 >/dev/null 2>&1 &'
_THEN_REMOVE: Final = '"$@"; [ -z "$0" ] || { chmod -R u+rwX "$0"; rm -rf -- "$0"; }'


def removal(argv: Sequence[str], folder: str) -> list[str]:
    """Return a command that runs `argv` and then removes `folder`. Either may be empty."""
    return ["/bin/sh", "-c", _THEN_REMOVE, folder, *argv]


def run_detached(
    argv: Sequence[str], stdin: int = subprocess.DEVNULL, env: Mapping[str, str] | None = None
) -> "subprocess.Popen[bytes]":
    """Start a command that outlives this process and its group. Return the shell that started it, which has ended."""
    shell = subprocess.Popen(
        ("/bin/sh", "-c", _DETACH, "sh", *argv), stdin=stdin, bufsize=0, env=env, start_new_session=True
    )
    shell.wait()
    return shell


class Reaper:
    """The owner's side. The process starts with the first `add`, and again after `close`.

    environment: returns that of the commands, or None for this process's own.
    """

    def __init__(self, environment: Callable[[], Mapping[str, str] | None] = lambda: None) -> None:
        self.environment = environment
        self._pipe: IO[bytes] | None = None

    def add(self, key: str, argv: Sequence[str]) -> None:
        """Have a command run when this process ends or calls `close`, unless it is discarded before."""
        if self._pipe is None:
            program = (sys.executable, "-I", "-S", __file__)
            self._pipe = run_detached(program, subprocess.PIPE, self.environment()).stdin
            assert self._pipe is not None
            weakref.finalize(self, self._pipe.close).atexit = False  # Other finalizers still discard at exit.
        self._send(key, argv)

    def discard(self, key: str) -> None:
        """Withdraw a command. Any thread may call this."""
        self._send(key, ())

    def close(self) -> None:
        """Let the reaper run what is left, and end."""
        pipe, self._pipe = self._pipe, None
        if pipe is not None:
            pipe.close()

    def _send(self, key: str, argv: Sequence[str]) -> None:
        if (pipe := self._pipe) is not None:
            with contextlib.suppress(BrokenPipeError, ValueError):  # It was killed, or has just been closed.
                pipe.write(f"{json.dumps([key, list(argv)])}\n".encode())


def _reap(lines: Iterable[str]) -> None:
    commands: dict[str, list[str]] = {}
    for line in lines:
        with contextlib.suppress(ValueError):  # The kill may have cut the last line.
            key, commands[key] = json.loads(line)
            if not commands[key]:
                del commands[key]
    for pause_s in _PAUSES_S if commands else ():
        time.sleep(pause_s)
        with ThreadPoolExecutor(_AT_ONCE) as pool:
            pool.map(_run, commands.values())


def _run(argv: Sequence[str]) -> None:
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        subprocess.run(argv, timeout=_COMMAND_S, check=False)


if __name__ == "__main__":
    _reap(sys.stdin)

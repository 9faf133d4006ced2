"""A cleanup process that removes containers and folders after their owner is killed, even by SIGKILL.

This file runs as the reaper, in its own session. The owner registers cleanup commands through a pipe and
withdraws those that it has run itself. When the pipe closes, the reaper runs the rest.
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
"""The delay before each cleanup pass. Passes repeat because a starting container may appear after the first."""
_COMMAND_TIMEOUT_S: Final = 120
_MAX_PARALLEL_COMMANDS: Final = 16
_DETACH: Final = 'exec 3<&0; "$@" <&3 >/dev/null 2>&1 &'
_THEN_REMOVE: Final = '"$@"; [ -z "$0" ] || { chmod -R u+rwX "$0"; rm -rf -- "$0"; }'


def removal(argv: Sequence[str], folder: str) -> list[str]:
    """Return a command that runs `argv`, if any, and then deletes `folder`, if any."""
    return ["/bin/sh", "-c", _THEN_REMOVE, folder, *argv]


def run_detached(
    argv: Sequence[str], stdin: int = subprocess.DEVNULL, env: Mapping[str, str] | None = None
) -> "subprocess.Popen[bytes]":
    """Start a background command that outlives this process and its process group.

    Returns:
        The shell that launched the command, which has already exited.
    """
    shell = subprocess.Popen(
        ("/bin/sh", "-c", _DETACH, "sh", *argv), stdin=stdin, bufsize=0, env=env, start_new_session=True
    )
    shell.wait()
    return shell


class Reaper:
    """A handle to a detached process that runs cleanup commands when the current process dies.

    The cleanup process starts on the first `add`, and again on the first `add` after `close`.

    Args:
        environment: Returns the commands' environment variables, or None to inherit them.
    """

    def __init__(self, environment: Callable[[], Mapping[str, str] | None] = lambda: None) -> None:
        self.environment = environment
        self._pipe: IO[bytes] | None = None

    def add(self, key: str, argv: Sequence[str]) -> None:
        """Register a cleanup command to run when this process exits or calls `close`, unless discarded."""
        if self._pipe is None:
            program = (sys.executable, "-I", "-S", __file__)
            self._pipe = run_detached(program, subprocess.PIPE, self.environment()).stdin
            assert self._pipe is not None
            # Keep the pipe open at exit, because other finalizers still call `discard`.
            weakref.finalize(self, self._pipe.close).atexit = False
        self._send(key, argv)

    def discard(self, key: str) -> None:
        """Unregister the cleanup command with this key. Any thread may call this."""
        self._send(key, ())

    def close(self) -> None:
        """Close the pipe, so that the cleanup process runs the remaining commands and exits."""
        pipe, self._pipe = self._pipe, None
        if pipe is not None:
            pipe.close()

    def _send(self, key: str, argv: Sequence[str]) -> None:
        if (pipe := self._pipe) is not None:
            # The reaper was killed, or the pipe has just been closed.
            with contextlib.suppress(BrokenPipeError, ValueError):
                pipe.write(f"{json.dumps([key, list(argv)])}\n".encode())


def _reap(lines: Iterable[str]) -> None:
    commands: dict[str, list[str]] = {}
    for line in lines:
        with contextlib.suppress(ValueError):  # Killing the owner may have truncated the last line.
            key, commands[key] = json.loads(line)
            if not commands[key]:
                del commands[key]
    for pause_s in _PAUSES_S if commands else ():
        time.sleep(pause_s)
        with ThreadPoolExecutor(_MAX_PARALLEL_COMMANDS) as pool:
            pool.map(_run, commands.values())


def _run(argv: Sequence[str]) -> None:
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        subprocess.run(argv, timeout=_COMMAND_TIMEOUT_S, check=False)


if __name__ == "__main__":
    _reap(sys.stdin)

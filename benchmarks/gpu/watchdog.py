"""Watches a phase: it prints a line when the phase is silent, and ends it with all stacks at its time limit."""

import contextlib
import faulthandler
import os
import resource
import signal
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from benchmarks.gpu.progress import Progress
from executor.system.launchers import guard
from libra.core.errors import UserError

_SILENCE_S: Final = 25.0
_DUMP_S: Final = 1.0
_GRACE_S: Final = 30.0
"""The time that a phase gets to clean up after its limit."""


class _CutOff(SystemExit):
    """Neither asyncio nor an `except Exception` holds it back."""


@contextlib.contextmanager
def watched(phase: str, limit_s: float, progress: Progress) -> Iterator[None]:
    """Run a phase in the main thread. Raises UserError after `limit_s`."""
    ended, expired = threading.Event(), threading.Event()
    deadline_s, main = progress.elapsed_s + limit_s, threading.get_ident()

    def watch() -> None:
        while (left_s := deadline_s - progress.elapsed_s) > 0:
            if ended.wait(min(1.0, left_s)):
                return
            if progress.silent_s >= _SILENCE_S:
                progress.row(phase, f"still running, {left_s:.0f} s before its limit")
        expired.set()
        progress.row(
            phase, "reached its limit; the stacks follow, and those of engines and ranks end their logs"
        )
        faulthandler.dump_traceback(sys.__stderr__ or 2)
        _abort_children()
        if not ended.wait(_DUMP_S):
            signal.pthread_kill(main, signal.SIGUSR1)
        if not ended.wait(_GRACE_S):
            os._exit(2)

    def cut_off(*_: object) -> None:
        if not ended.is_set():
            raise _CutOff

    os.environ["PYTHONFAULTHANDLER"] = "1"
    before, watcher = signal.signal(signal.SIGUSR1, cut_off), threading.Thread(target=watch, daemon=True)
    watcher.start()
    try:
        yield
    except BaseException:
        if not expired.is_set():
            raise
    finally:
        ended.set()
        watcher.join()
        signal.signal(signal.SIGUSR1, before)
    if expired.is_set():
        raise UserError(
            f"--phase-limit {limit_s:g}: {phase} took longer; its file has what it measured by then"
        )


def _abort_children() -> None:
    """With PYTHONFAULTHANDLER, SIGABRT makes a process print its stacks. Guards stay, to sweep up after it."""
    for pid in reversed(guard.descendants(os.getpid())):
        with contextlib.suppress(OSError):
            command = Path(f"/proc/{pid}/cmdline").read_bytes()
            if guard.__file__.encode() not in command and b"resource_tracker" not in command:
                resource.prlimit(pid, resource.RLIMIT_CORE, (0, 0))
                os.kill(pid, signal.SIGABRT)

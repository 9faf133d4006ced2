"""A watchdog process that kills a hung driver, so that it does not hold GPUs until the job times out.

The driver sends heartbeats, as JSON lines `[stage, limit_s]`, to `python liveness.py PID STATUS_FILE LOG`. If
the next one does not arrive within `limit_s`, the watchdog makes the driver dump its stacks, records the
error in the run's status and kills the driver. Engines and trainer ranks then exit too. A thread would not
work, because a hung driver may hold the GIL.

This file is run by path and uses only the standard library. The timeout is split into ten waits, so that
suspending the job uses up only one.
"""

import contextlib
import faulthandler
import json
import os
import select
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Final

_SLICES: Final = 10
_START_FACTOR: Final = 6
"""The timeout multiplier for startup, which blocks the event loop while reading models and data from a cold
file system.
"""
_DUMP: Final = signal.SIGUSR2
_DUMP_S: Final = 1.0
_REPORT_S: Final = 10.0
"""The time limit for reporting a hang, since the file system that blocks the driver may block the report too."""

_watcher: "subprocess.Popen[bytes] | None" = None
_limit_s = 0.0
_last_line = b""


def watch_this_process(status_file: Path, log: str, limit_s: float) -> None:
    """Start a watchdog that kills this process if it sends no heartbeat for `limit_s` seconds.

    The timeout begins with the first heartbeat (`expect`). The watchdog exits when this process does.
    """
    global _watcher, _limit_s
    _limit_s = limit_s
    faulthandler.register(_DUMP, file=2, all_threads=True)
    argv = [sys.executable, "-I", "-S", __file__, str(os.getpid()), str(status_file), log]
    _watcher = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, bufsize=0)
    assert _watcher.stdin is not None
    os.set_blocking(_watcher.stdin.fileno(), False)


def expect(stage: str, *, starting: bool = False) -> None:
    """Send a heartbeat to the watchdog that kills this process if it hangs, if there is one.

    Args:
        stage: The current activity, for the error message.
        starting: Whether to allow the longer startup timeout.
    """
    global _last_line
    _last_line = json.dumps([stage, _limit_s * (_START_FACTOR if starting else 1)]).encode() + b"\n"
    still_working()


def still_working() -> None:
    """Resend the last heartbeat to the watchdog. Call this during long work that blocks the event loop."""
    if _watcher is not None and _watcher.stdin is not None:
        with contextlib.suppress(OSError):
            os.write(_watcher.stdin.fileno(), _last_line)


def main(driver: int, status_file: Path, log: str) -> None:
    """Monitor the driver's heartbeats until it exits, and kill it if they stop."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):  # These are meant for the driver.
        signal.signal(number, signal.SIG_IGN)
    stage, limit_s, num_silent, unread = "", None, 0, b""
    while num_silent < _SLICES:
        if select.select([0], [], [], limit_s and min(limit_s / _SLICES, 1e6))[0]:
            if not (data := os.read(0, 65_536)):
                return
            *lines, unread = (unread + data).split(b"\n")
            if lines:
                (stage, limit_s), num_silent = json.loads(lines[-1]), 0
        else:
            num_silent += 1
        if os.getppid() != driver:  # A fork of the dead driver may still hold the pipe open.
            return
    why = (
        f"driver: no progress for {limit_s:g} s during {stage}, so it is killed; its stacks are in "
        f"{log or 'its output'}. Raise executor.hang_timeout_s if it was only slow; the same command resumes"
    )
    reporting = threading.Thread(target=_report, args=(driver, status_file, why), daemon=True)
    reporting.start()
    reporting.join(_REPORT_S)
    if os.getppid() == driver:
        os.kill(driver, signal.SIGKILL)


def _report(driver: int, status_file: Path, why: str) -> None:
    with contextlib.suppress(OSError):
        os.kill(driver, _DUMP)
        time.sleep(_DUMP_S)
        os.write(2, f"error: {why}\n".encode(errors="replace"))
    with contextlib.suppress(OSError, ValueError, LookupError):
        state = json.loads(status_file.read_bytes())
        if state["pid"] == driver and state["exit_status"] is None:
            state |= {"phase": "failed", "exit_status": 128 + signal.SIGKILL, "first_error": why}
            partial = status_file.with_name(f".{status_file.name}.{driver}")
            partial.write_text(json.dumps(state, indent=2) + "\n", encoding="utf-8")
            partial.replace(status_file)


if __name__ == "__main__":
    main(int(sys.argv[1]), Path(sys.argv[2]), sys.argv[3])
    os._exit(0)

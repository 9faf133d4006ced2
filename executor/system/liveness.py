"""Ends a driver that hangs, so that it does not keep its GPUs until the job's time limit.

The driver reports to a small process of its own, `python liveness.py PID STATUS_FILE LOG`, with a line of JSON:
`[stage, limit_s]`. If the next line does not come within that limit, the process has the driver print its stacks,
notes the error in the run's status, and kills it. Engines and trainer ranks then end with it, as after any kill.
A thread could not do this, since a hung driver may hold the interpreter's lock.

Standard library only and run by path. Time is counted in slices, so a suspended job uses up only one.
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
"""A start reads models and data from a cold file system, with the event loop blocked."""
_DUMP: Final = signal.SIGUSR2
_DUMP_S: Final = 1.0
_REPORT_S: Final = 10.0
"""The file system on which the driver hangs may hold up the report too."""

_watcher: "subprocess.Popen[bytes] | None" = None
_limit_s = 0.0
_last_line = b""


def watch_this_process(status_file: Path, log: str, limit_s: float) -> None:
    """Start the watcher, which lives as long as this process. It waits without limit for the first `expect`."""
    global _watcher, _limit_s
    _limit_s = limit_s
    faulthandler.register(_DUMP, file=2, all_threads=True)
    argv = [sys.executable, "-I", "-S", __file__, str(os.getpid()), str(status_file), log]
    _watcher = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, bufsize=0)
    assert _watcher.stdin is not None
    os.set_blocking(_watcher.stdin.fileno(), False)


def expect(stage: str, *, starting: bool = False) -> None:
    """Promise another sign of life within the limit. Has no effect in a process that is not watched."""
    global _last_line
    _last_line = json.dumps([stage, _limit_s * (_START_FACTOR if starting else 1)]).encode() + b"\n"
    still_working()


def still_working() -> None:
    """Renew the last promise. For long work that blocks the event loop."""
    if _watcher is not None and _watcher.stdin is not None:
        with contextlib.suppress(OSError):
            os.write(_watcher.stdin.fileno(), _last_line)


def main(driver: int, status_file: Path, log: str) -> None:
    """Watch until the driver is gone."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):  # meant for the driver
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
        if os.getppid() != driver:  # a fork of the driver may still hold the pipe
            return
    why = (
        f"driver: no sign of life for {limit_s:g} s during {stage}, so it is killed; its stacks are in "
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

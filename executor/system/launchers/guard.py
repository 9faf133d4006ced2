"""A supervisor that runs one program and ensures that no process of the program is left behind.

Run it as `python guard.py PARENT_PID GRACE_S [WAIT_S] -- ARGV...`. On Linux, it guarantees:

- When the program exits, its leftover processes are terminated.
- If the supervisor's parent dies, even by SIGKILL, the program has `WAIT_S` seconds to exit by itself. It
  then gets SIGTERM, and `GRACE_S` seconds later it and all its descendants get SIGKILL.
- Descendants that changed session or were orphaned are included, because the supervisor adopts orphans.

The exit status is the program's, 128 + N for signal N, or 127 if it cannot be run. SIGTERM is forwarded to
the program only, and SIGUSR2 kills everything immediately.

This file is run by path and uses only the standard library, so it starts in tens of milliseconds and needs no
import path.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import time

PARENT_DIED = signal.SIGUSR1
KILL_NOW = signal.SIGUSR2
WATCHED = {signal.SIGTERM, signal.SIGINT, signal.SIGCHLD, PARENT_DIED, KILL_NOW}
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_CLEANUP_GRACE_S = 2.0
OWN_TMPDIR = "_LIBRA_OWN_TMPDIR"
_LONGEST_TMPDIR = 55
"""The maximum length of the temporary directory's path. A socket path is limited to 107 bytes, of which our
subfolder takes 15 and vLLM's file name 37.
"""
_LIBC = ctypes.CDLL(None, use_errno=True)


def descendants(root: int) -> list[int]:
    """Return the PIDs of all descendants of `root`, excluding zombies, by scanning /proc."""
    children: dict[int, list[int]] = {}
    for entry in os.listdir("/proc"):
        if not entry.isdigit():
            continue
        try:
            with open(f"/proc/{entry}/stat", "rb") as file:
                state, parent = file.read().rsplit(b")", 1)[1].split()[:2]
        except OSError:
            continue  # The process exited during the scan.
        if state != b"Z":
            children.setdefault(int(parent), []).append(int(entry))
    found, queue = [], [root]
    while queue:
        below = children.get(queue.pop(), [])
        found += below
        queue += below
    return found


def run(
    program: list[str] | tuple[str, ...],
    parent: int,
    grace_s: float,
    output: int | None = None,
    wait_s: float = 0.0,
) -> int:
    """Run a program, kill its leftover processes, and return its shell-style exit status.

    Args:
        parent: The parent's PID. If the parent dies, the program gets SIGTERM after `wait_s`, and SIGKILL
            `grace_s` later.
        output: A file descriptor for the program's stdout and stderr.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, WATCHED)
    _LIBC.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    _LIBC.prctl(_PR_SET_PDEATHSIG, int(PARENT_DIED), 0, 0, 0)
    if os.getppid() != parent:
        return 143  # The parent died before monitoring began.
    with _temporary_folder():
        try:
            child = subprocess.Popen(
                program, preexec_fn=_prepare_child, close_fds=True, stdout=output, stderr=output
            )
        except OSError as error:
            sys.stderr.write(f"{program[0]}: cannot be run ({error.strerror})\n")
            return 127
        status = _watch(child.pid, parent, grace_s, wait_s)
        _kill_leftovers()
    return status


def _temporary_folder() -> contextlib.AbstractContextManager[object]:
    """Give the program a private TMPDIR, deleted on exit, if the `OWN_TMPDIR` variable requests one.

    The cache of compiled kernels stays in the shared TMPDIR. An overlong or unwritable TMPDIR is left
    unchanged.
    """
    if not os.environ.pop(OWN_TMPDIR, ""):
        return contextlib.nullcontext()
    import getpass  # Imported lazily for a fast start, since most supervisors need neither module.
    import tempfile

    with contextlib.suppress(OSError, KeyError):
        if len(shared := tempfile.gettempdir()) <= _LONGEST_TMPDIR:
            os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", f"{shared}/torchinductor_{getpass.getuser()}")
            folder = tempfile.TemporaryDirectory(prefix="libra-", ignore_cleanup_errors=True)
            os.environ["TMPDIR"] = folder.name
            return folder
    return contextlib.nullcontext()


def _prepare_child() -> None:
    """Prepare the child before exec: unblock all signals, and make it die with the supervisor."""
    _LIBC.prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
    signal.pthread_sigmask(signal.SIG_SETMASK, set())


def _watch(child: int, parent: int, grace_s: float, wait_s: float) -> int:
    """Forward signals to the program until it exits, and return its exit status."""
    terminate_at = kill_at = float("inf")
    while True:
        left_s = min(terminate_at, kill_at) - time.monotonic()
        info = signal.sigtimedwait(WATCHED, min(max(0.0, left_s), 3600.0))
        number, now = info.si_signo if info else 0, time.monotonic()
        # The parent-death signal also fires when a thread of the parent exits, so check the parent's PID.
        if os.getppid() != parent and kill_at == float("inf"):
            terminate_at, kill_at = now + wait_s, now + wait_s + grace_s
        if number in (signal.SIGTERM, signal.SIGINT) or now >= terminate_at:
            os.kill(child, signal.SIGTERM)
            terminate_at = float("inf")
        if number == KILL_NOW or now >= kill_at:
            _signal_all(signal.SIGKILL)
        status = _reap(child)
        if status is not None:
            return status


def _reap(child: int) -> int | None:
    """Reap all exited children, adopted ones too, and return the status of `child` if it was among them."""
    result = None
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return result
        if pid == 0:
            return result
        if pid == child:
            code = os.waitstatus_to_exitcode(status)
            result = code if code >= 0 else 128 - code


def _signal_all(number: int) -> bool:
    """Send signal `number` to every descendant process, and return whether there were any."""
    found = descendants(os.getpid())
    for pid in found:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
    return bool(found)


def _kill_leftovers() -> None:
    """Terminate leftover descendants with SIGTERM, then SIGKILL after a grace period."""
    deadline = time.monotonic() + _CLEANUP_GRACE_S
    if not _signal_all(signal.SIGTERM):
        return
    while True:
        signal.sigtimedwait({signal.SIGCHLD, KILL_NOW}, 0.1)
        _reap(-1)
        if not descendants(os.getpid()):
            return
        if time.monotonic() >= deadline:
            _signal_all(signal.SIGKILL)


if __name__ == "__main__":
    _end = sys.argv.index("--")
    _wait_s = float(sys.argv[3]) if _end > 3 else 0.0
    sys.exit(run(sys.argv[_end + 1 :], int(sys.argv[1]), float(sys.argv[2]), wait_s=_wait_s))

"""The sandbox's init process (PID 1 in its namespaces), which confines and runs a program.

Usage: `python confine.py MOUNTS FOLDER HIDDEN SHOWN MAX -- ARGV...`

The program ARGV can write only to FOLDER and an empty /tmp. It has no privileges to undo this, even as root,
and cannot see others' processes, sockets or temporary files. The HIDDEN folders appear empty, except for the
read-only SHOWN folders inside them.

When the program exits or exceeds MAX processes, this script exits and the kernel kills all remaining
processes. The exit code is the program's, 128 + N for signal N, or `CANNOT_CONFINE` if the machine does not
allow confinement.

MOUNTS selects the setup. `mount` makes the mounts and sets a kernel process limit. `limit` sets only the
limit, because bubblewrap has made the mounts. `mounted` does neither, so the process count is only polled.

The script uses only the standard library and is run by path, so it starts in tens of milliseconds and needs
no import path.
"""

import contextlib
import ctypes
import os
import resource
import signal
import sys
from pathlib import Path

CANNOT_CONFINE = 125
TOO_MANY_PROCESSES = 128 + signal.SIGKILL
_POLL_INTERVAL_S = 0.02
TMP_BYTES = 1 << 28
"""The size limit of the sandbox's /tmp, whose files occupy memory."""
HIDDEN = ("/tmp", "/var/tmp", "/run")
"""Folders of temporary files and sockets that always appear empty, since sockets work even on read-only mounts."""
_DEVICES = ("null", "zero", "full", "random", "urandom", "tty")
_RESERVED_PIDS = 300
"""The number of low PIDs that Linux does not reuse after wrapping around."""
_LIBC = ctypes.CDLL(None, use_errno=True)
# From linux/mount.h, linux/prctl.h and linux/securebits.h. The syscall number is the same on all
# architectures.
_MS_NOSUID, _MS_NODEV, _MS_NOEXEC, _MS_BIND = 2, 4, 8, 4096
# `_CLOSED` means read-only, with no devices.
_SYS_MOUNT_SETATTR, _AT_FDCWD, _AT_RECURSIVE, _CLOSED = 442, -100, 0x8000, 1 | 4
_PR_SET_NO_NEW_PRIVS, _PR_CAPBSET_DROP, _LAST_CAPABILITY = 38, 24, 63
_CAPABILITY_VERSION_3 = 0x20080522


class _MountAttributes(ctypes.Structure):
    _fields_ = (
        ("to_set", ctypes.c_uint64),
        ("to_clear", ctypes.c_uint64),
        ("propagation", ctypes.c_uint64),
        ("user_namespace", ctypes.c_uint64),
    )


def main(argv: list[str]) -> int:
    """Set up the confinement, run the program and return its exit code."""
    mounts, folder, hidden, shown = argv[:4]
    max_processes, program = int(argv[4]), argv[6:]
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})
    try:
        if mounts == "mount":
            _restrict_filesystem(folder, hidden.split(os.pathsep), shown.split(os.pathsep) if shown else [])
        if mounts != "mounted":
            _limit_processes(max_processes)
        os.chdir(folder)
    except OSError as error:
        sys.stderr.write(f"sandbox: {error}\n")
        return CANNOT_CONFINE
    child = os.fork()
    if child == 0:
        _exec_unprivileged(program)
    return _watch(child, max_processes)


def _restrict_filesystem(folder: str, hidden: list[str], shown: list[str]) -> None:
    """Make everything but `folder` read-only, and hide most devices, or raise OSError.

    The `hidden` folders appear empty, except for the `shown` folders inside them.
    """
    # Open these first, because they may be inside a folder that is about to be hidden.
    kept = {folder: os.open(folder, os.O_PATH)}
    kept |= {path: os.open(path, os.O_PATH) for name in _DEVICES if os.path.exists(path := f"/dev/{name}")}
    readable = {path: os.open(path, os.O_PATH) for path in shown}
    _set_read_only("/", recursive=True)
    for place in (*hidden, "/dev"):
        if os.path.isdir(place) and not os.path.islink(place):
            # Linux forbids opening another user's device in a world-writable folder.
            options = "mode=755" if place == "/dev" else f"size={TMP_BYTES}"
            _mount("tmpfs", place, "tmpfs", _MS_NOSUID | _MS_NODEV, options)
    for path, file in readable.items():
        Path(path).mkdir(parents=True, exist_ok=True)
        _mount(f"/proc/self/fd/{file}", path, None, _MS_BIND)  # Read-only, like its source.
        os.close(file)
    Path(folder).mkdir(parents=True, exist_ok=True)
    for path, file in kept.items():
        if path != folder:
            Path(path).touch()
        _mount(f"/proc/self/fd/{file}", path, None, _MS_BIND)
        _set_read_only(path, undo=True)
        os.close(file)
    Path("/dev/shm").mkdir()
    Path("/dev/shm").chmod(0o1777)
    for name, target in (("fd", ""), ("stdin", "/0"), ("stdout", "/1"), ("stderr", "/2")):
        os.symlink(f"/proc/self/fd{target}", f"/dev/{name}")
    _mount("proc", "/proc", "proc", _MS_NOSUID | _MS_NODEV | _MS_NOEXEC)


def _limit_processes(max_processes: int) -> None:
    """Set a kernel-enforced process limit, because a fork bomb could outrun polling the process count."""
    # `pid_max` is per PID namespace from Linux 6.14, and machine-wide before. `RLIMIT_NPROC` is counted per user
    # namespace from 5.14, and over all of the user's processes before. It does not apply to the host's root.
    release = tuple(int(part) for part in os.uname().release.split(".")[:2] if part.isdigit())
    bound = max(64, 2 * max_processes)
    if os.getpid() == 1 and release >= (6, 14):
        Path("/proc/sys/kernel/pid_max").write_text(str(_RESERVED_PIDS + bound))
    elif release >= (5, 14):
        allowed = resource.getrlimit(resource.RLIMIT_NPROC)[1]
        bound = bound if allowed == resource.RLIM_INFINITY else min(bound, allowed)
        resource.setrlimit(resource.RLIMIT_NPROC, (bound, bound))
    _set_read_only("/proc")


def _mount(source: str, target: str, kind: str | None, flags: int, options: str | None = None) -> None:
    given = (source.encode(), target.encode(), kind and kind.encode(), flags, options and options.encode())
    if _LIBC.mount(given[0], given[1], given[2], ctypes.c_ulong(flags), given[4]):
        _raise(f"mount {target}")


def _set_read_only(path: str, *, recursive: bool = False, undo: bool = False) -> None:
    wanted = _MountAttributes(0, _CLOSED) if undo else _MountAttributes(_CLOSED)
    how = _AT_RECURSIVE if recursive else 0
    size = ctypes.c_size_t(ctypes.sizeof(wanted))
    if _LIBC.syscall(_SYS_MOUNT_SETATTR, _AT_FDCWD, path.encode(), how, ctypes.byref(wanted), size):
        _raise(f"close {path}")


def _raise(what: str) -> None:
    number = ctypes.get_errno()
    raise OSError(number, f"{what}: {os.strerror(number)}")


def _exec_unprivileged(program: list[str]) -> None:
    """Permanently drop all privileges and exec the program. Call this in the forked child."""
    with contextlib.suppress(BaseException):  # The child must never return into the parent's code.
        for capability in range(_LAST_CAPABILITY + 1):
            _LIBC.prctl(_PR_CAPBSET_DROP, capability, 0, 0, 0)
        # Bubblewrap passes on ambient capabilities, which would survive exec.
        header, none = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)()
        if _LIBC.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) or _LIBC.capset(header, none):
            os._exit(CANNOT_CONFINE)
        # Python ignores these signals, and the program would inherit that.
        for number in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, set())
        try:
            os.execvp(program[0], program)
        except OSError as error:
            sys.stderr.write(f"{program[0]}: cannot be run ({error.strerror})\n")
            sys.stderr.flush()
    os._exit(127)


def _watch(child: int, max_processes: int) -> int:
    """Wait until the program exits or exceeds `max_processes`, and return the exit code."""
    # Take real-time priority if permitted, because a fork bomb occupies every CPU.
    with contextlib.suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_FIFO | os.SCHED_RESET_ON_FORK, os.sched_param(1))
    while True:
        signal.sigtimedwait({signal.SIGCHLD}, _POLL_INTERVAL_S)
        for _ in range(
            max_processes
        ):  # Bound the loop, because children may exit as fast as they are reaped.
            with contextlib.suppress(ChildProcessError):
                ended, status = os.waitpid(-1, os.WNOHANG)
                if ended == child:
                    code = os.waitstatus_to_exitcode(status)
                    return code if code >= 0 else 128 - code
                if ended:
                    continue
            break
        if sum(name.isdigit() for name in os.listdir("/proc")) - 1 > max_processes:
            sys.stdout.write(f"\n[killed: more than {max_processes} processes]\n")
            return TOO_MANY_PROCESSES


if __name__ == "__main__":
    status = main(sys.argv[1:])
    sys.stdout.flush()
    os._exit(status)  # Exit immediately, which kills whatever the program left running.

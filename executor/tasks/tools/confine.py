"""The first process of a sandbox's namespaces: `python confine.py MOUNTS FOLDER HIDDEN SHOWN MAX -- ARGV...`.

Guarantees: the program may write in FOLDER and in an empty /tmp, and nowhere else; it has no privileges, also where
its user is root, so it cannot undo that; it sees no process but its own, and no socket or temporary file of others;
when it ends, or when it has started more than MAX processes, everything that it started is killed with this process,
by the kernel. Exits with the program's status, 128 + N for signal N; `CANNOT_CONFINE` where the machine does not
allow this.

MOUNTS is `mount` to do all that. After bubblewrap has made the mounts it is `limit`, or `mounted` if processes can
only be watched.
HIDDEN are folders that it finds empty, but for those of SHOWN in them, which it may read.
Standard library only and run by path: it starts in a few hundredths of a second and needs no import path.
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
_LOOK_EVERY_S = 0.02
TMP_BYTES = 1 << 28
"""Of an empty /tmp: files there are memory."""
HIDDEN = ("/tmp", "/var/tmp", "/run")
"""Places of temporary files and sockets, always among those that are empty: read-only or not, a socket answers."""
_DEVICES = ("null", "zero", "full", "random", "urandom", "tty")
_RESERVED_PIDS = 300
"""Process ids that Linux gives out in the first round only."""
_LIBC = ctypes.CDLL(None, use_errno=True)
# From linux/mount.h, linux/prctl.h and linux/securebits.h; the system call has this number on every architecture.
_MS_NOSUID, _MS_NODEV, _MS_NOEXEC, _MS_BIND = 2, 4, 8, 4096
_SYS_MOUNT_SETATTR, _AT_FDCWD, _AT_RECURSIVE, _CLOSED = 442, -100, 0x8000, 1 | 4  # read-only, no devices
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
    """Run the program and wait; returns the exit status."""
    mounts, folder, hidden, shown = argv[:4]
    max_processes, program = int(argv[4]), argv[6:]
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})
    try:
        if mounts == "mount":
            _close_files(folder, hidden.split(os.pathsep), shown.split(os.pathsep) if shown else [])
        if mounts != "mounted":
            _limit_processes(max_processes)
        os.chdir(folder)
    except OSError as error:
        sys.stderr.write(f"sandbox: {error}\n")
        return CANNOT_CONFINE
    child = os.fork()
    if child == 0:
        _become(program)
    return _watch(child, max_processes)


def _close_files(folder: str, hidden: list[str], shown: list[str]) -> None:
    """Everything read-only but `folder`, devices gone but a few, hidden places empty. Raises OSError."""
    kept = {folder: os.open(folder, os.O_PATH)}  # what is hidden below may hold them
    kept |= {path: os.open(path, os.O_PATH) for name in _DEVICES if os.path.exists(path := f"/dev/{name}")}
    readable = {path: os.open(path, os.O_PATH) for path in shown}
    _set_closed("/", recursive=True)
    for place in (*hidden, "/dev"):
        if os.path.isdir(place) and not os.path.islink(place):
            # Linux lets nobody open another's device in a folder where everybody may write.
            options = "mode=755" if place == "/dev" else f"size={TMP_BYTES}"
            _mount("tmpfs", place, "tmpfs", _MS_NOSUID | _MS_NODEV, options)
    for path, file in readable.items():
        Path(path).mkdir(parents=True, exist_ok=True)
        _mount(f"/proc/self/fd/{file}", path, None, _MS_BIND)  # read-only, like its source
        os.close(file)
    Path(folder).mkdir(parents=True, exist_ok=True)
    for path, file in kept.items():
        if path != folder:
            Path(path).touch()
        _mount(f"/proc/self/fd/{file}", path, None, _MS_BIND)
        _set_closed(path, undo=True)
        os.close(file)
    Path("/dev/shm").mkdir()
    Path("/dev/shm").chmod(0o1777)
    for name, target in (("fd", ""), ("stdin", "/0"), ("stdout", "/1"), ("stderr", "/2")):
        os.symlink(f"/proc/self/fd{target}", f"/dev/{name}")
    _mount("proc", "/proc", "proc", _MS_NOSUID | _MS_NODEV | _MS_NOEXEC)


def _limit_processes(max_processes: int) -> None:
    """Bounds that the kernel keeps, so that a burst of forks cannot outrun `_watch`.

    Since Linux 6.14 each namespace of process ids has its own largest id; before, this would be the whole machine's.
    Since 5.14 a user's processes are counted by user namespace; before, these would be all that the user has. Root of
    the machine is not counted.
    """
    release = tuple(int(part) for part in os.uname().release.split(".")[:2] if part.isdigit())
    bound = max(64, 2 * max_processes)
    if os.getpid() == 1 and release >= (6, 14):
        Path("/proc/sys/kernel/pid_max").write_text(str(_RESERVED_PIDS + bound))
    elif release >= (5, 14):
        allowed = resource.getrlimit(resource.RLIMIT_NPROC)[1]
        bound = bound if allowed == resource.RLIM_INFINITY else min(bound, allowed)
        resource.setrlimit(resource.RLIMIT_NPROC, (bound, bound))
    _set_closed("/proc")


def _mount(source: str, target: str, kind: str | None, flags: int, options: str | None = None) -> None:
    given = (source.encode(), target.encode(), kind and kind.encode(), flags, options and options.encode())
    if _LIBC.mount(given[0], given[1], given[2], ctypes.c_ulong(flags), given[4]):
        _raise(f"mount {target}")


def _set_closed(path: str, *, recursive: bool = False, undo: bool = False) -> None:
    wanted = _MountAttributes(0, _CLOSED) if undo else _MountAttributes(_CLOSED)
    how = _AT_RECURSIVE if recursive else 0
    size = ctypes.c_size_t(ctypes.sizeof(wanted))
    if _LIBC.syscall(_SYS_MOUNT_SETATTR, _AT_FDCWD, path.encode(), how, ctypes.byref(wanted), size):
        _raise(f"close {path}")


def _raise(what: str) -> None:
    number = ctypes.get_errno()
    raise OSError(number, f"{what}: {os.strerror(number)}")


def _become(program: list[str]) -> None:
    """In the child: give up all privileges, for good, and run the program."""
    with contextlib.suppress(BaseException):  # whatever happens, there must not be two of this process
        for capability in range(_LAST_CAPABILITY + 1):
            _LIBC.prctl(_PR_CAPBSET_DROP, capability, 0, 0, 0)
        # bubblewrap passes capabilities on as ambient ones, which would survive exec.
        header, none = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)()
        if _LIBC.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) or _LIBC.capset(header, none):
            os._exit(CANNOT_CONFINE)
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and that would be inherited
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, set())
        try:
            os.execvp(program[0], program)
        except OSError as error:
            sys.stderr.write(f"{program[0]}: cannot be run ({error.strerror})\n")
            sys.stderr.flush()
    os._exit(127)


def _watch(child: int, max_processes: int) -> int:
    """Wait for the program's end, or for one process too many; the exit status."""
    with contextlib.suppress(OSError):  # where it may, it comes first: a burst of forks takes every processor
        os.sched_setscheduler(0, os.SCHED_FIFO | os.SCHED_RESET_ON_FORK, os.sched_param(1))
    while True:
        signal.sigtimedwait({signal.SIGCHLD}, _LOOK_EVERY_S)
        for _ in range(
            max_processes
        ):  # and not until there is none: forks may end as fast as they are collected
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
    os._exit(status)  # at once: what the program has left running ends with this process

"""The file system that a sandboxed program sees: an empty root, with the folders that it needs bound in.

Everything keeps its path on the host. Private paths inside those folders, such as the job's data, are hidden.
"""

import glob
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto
from functools import cache
from pathlib import Path
from typing import Final

from executor.tasks.tools import confine
from executor.tasks.tools.private import is_within, private_in
from libra.core.errors import UserError

_SYSTEM: Final = "/usr /bin /sbin /lib /lib32 /lib64 /sys/devices/system/cpu"
_ETC: Final = "alternatives ld.so.cache passwd group nsswitch.conf hosts localtime os-release fonts java*"
"""What programs need of /etc. The rest may hold keys, such as those of munge and SSH."""
_ETC_FOR_NETWORK: Final = (
    "resolv.conf services protocols ssl/certs ssl/cert.pem ssl/openssl.cnf pki/tls/certs pki/tls/cert.pem "
    "pki/ca-trust"
)
_PYTHON: Final = "bin lib lib64 include pyvenv.cfg share/zoneinfo ssl/cacert.pem ssl/cert.pem"
"""What is shown of a Python prefix, which may be a project's or the home folder."""
_USR: Final = frozenset(("bin", "sbin", "lib", "lib32", "lib64", "libexec", "include", "share", "local"))
"""What is shown of /usr and /usr/local. Docker images often keep a project beside these."""
_TEMPORARY: Final = ("/tmp", "/var/tmp")
_OWN: Final = ("/", "/dev", "/proc", "/run", *_TEMPORARY)
"""The folders whose host versions hold other programs' devices, processes and sockets."""
_LIST_LIBRARIES: Final = """
for name in "zlib _ctypes _ssl _sqlite3 _bz2 _lzma _decimal _uuid pyexpat".split():
    try:
        __import__(name)
    except ImportError:
        pass
print(open("/proc/self/maps").read())
"""


class _Access(Enum):
    ABSENT = auto()
    READ = auto()
    WRITE = auto()
    TEMPORARY = auto()


class View:
    """The file system mounts of one sandbox. The constructor scans the Python installation, which takes a moment.

    Args:
        folders: The extra host folders that the job's config mounts read-only.
        network: Also mount the DNS settings and CA certificates.
    """

    def __init__(self, folders: Sequence[str], *, network: bool) -> None:
        etc = f"{_ETC} {_ETC_FOR_NETWORK}" if network else _ETC
        system = [*_SYSTEM.split(), *(path for name in etc.split() for path in glob.glob(f"/etc/{name}"))]
        self._links: dict[str, str] = {}
        self._named = _resolved(folders, self._links)
        self._system = _resolved((*system, *_python_paths()), self._links)
        # The system's folders or Python's may enclose these.
        checkout = Path(__file__).resolve().parents[3]
        personal = [*_others_in_usr(), os.path.expanduser("~")]
        if (checkout / "ARCHITECTURE.md").exists():
            personal.append(str(checkout))
        self._personal = [
            path
            for path in map(os.path.realpath, personal)
            if not any(is_within(path, folder) for folder in self._named)
        ]

    def mounts(self, workspace: str | None, readable: Sequence[str], *, is_sized: bool) -> list[str]:
        """Return the mounts for one program as bubblewrap's arguments, which `confine` also understands.

        Args:
            workspace: The only folder of the host that the program may change.
            readable: Further paths to mount read-only, even if they are private.
            is_sized: Limit the size of /tmp, which older versions of bubblewrap do not support.
        """
        links = dict(self._links)
        writable = _resolved([workspace] if workspace else [], links)
        shown = (*self._system, *self._named)
        private = [path for folder in (*shown, *writable) for path in private_in(folder)]
        wanted = {  # The later entry wins.
            **dict.fromkeys(self._personal, _Access.ABSENT),
            **dict.fromkeys(shown, _Access.READ),
            **dict.fromkeys(private, _Access.ABSENT),
            **dict.fromkeys(_TEMPORARY, _Access.TEMPORARY),
            **dict.fromkeys(_resolved((confine.__file__, *readable), links), _Access.READ),
            **dict.fromkeys(writable, _Access.WRITE),
        }
        words: list[str] = []
        made, covers = dict[str, _Access](), ["/"]
        for path, access in sorted(wanted.items()):  # A folder sorts before its contents.
            around = _access_at(path, made)
            if access is _Access.TEMPORARY:
                words += [*(("--size", str(confine.TMP_BYTES)) if is_sized else ()), "--tmpfs", path]
            elif access is around or (access is _Access.ABSENT and not _is_on_host(around)):
                continue
            elif access is not _Access.ABSENT:
                words += ["--bind" if access is _Access.WRITE else "--ro-bind", path, path]
            elif os.path.isdir(path):
                words += ["--tmpfs", path]
                covers.append(path)
            elif os.path.exists(path):
                words += ["--ro-bind", os.devnull, path]
            made[path] = access
        for path, target in links.items():
            if path not in made and not _is_on_host(_access_at(path, made)):
                words += ["--symlink", target, path]
        return [*words, *(word for path in covers for word in ("--remount-ro", path))]


class BadFolder(UserError):
    """The error raised if `sandbox.folders` lists a folder that must stay hidden from the model on every host."""


def check_folders(folders: Iterable[str]) -> None:
    """Raise UserError if a folder of `sandbox.folders` is missing, or must be hidden as a whole."""
    key = "workload.environment.sandbox.folders"
    for folder in folders:
        if not os.path.exists(real := os.path.realpath(folder)):
            raise UserError(f"{folder} does not exist on this machine; create it, or leave it out", key=key)
        what = "other programs' files and sockets" if real in _OWN else private_in(real).get(real)
        if what:
            raise BadFolder(f"{folder} holds {what}; name only the folders that programs need", key=key)


def _access_at(path: str, made: dict[str, _Access]) -> _Access:
    """Return the access mode that `path` inherits from the innermost enclosing mount in `made`."""
    while path != "/":
        if (path := os.path.dirname(path)) in made:
            return made[path]
    return _Access.ABSENT


def _is_on_host(access: _Access) -> bool:
    return access in (_Access.READ, _Access.WRITE)


def _resolved(paths: Iterable[str], links: dict[str, str]) -> list[str]:
    """Return the real paths of those `paths` that exist, and add the symlinks that lead to them to `links`."""
    found = [os.path.abspath(path) for path in paths if os.path.exists(path)]
    for path in found:
        links.update(_links_in(path))
    return list(dict.fromkeys(map(os.path.realpath, found)))


def _links_in(path: str) -> Iterator[tuple[str, str]]:
    """Yield each symlink that is followed on the way to an existing `path`, with its target."""
    reached, ahead = "/", path.split("/")
    while ahead:
        step = os.path.normpath(os.path.join(reached, ahead.pop(0)))
        if os.path.islink(step):
            yield step, (target := os.readlink(step))
            reached, ahead = "/", [*os.path.join(reached, target).split("/"), *ahead]
        else:
            reached = step


def _others_in_usr() -> Iterator[str]:
    """Yield the non-standard files and non-empty folders in /usr and /usr/local, which a sandbox hides."""
    for entry in (*Path("/usr").glob("*"), *Path("/usr/local").glob("*")):
        if entry.name not in _USR and not entry.is_symlink() and (entry.is_file() or any(entry.glob("*"))):
            yield str(entry)


def _python_paths() -> list[str]:
    prefixes = dict.fromkeys((sys.prefix, sys.exec_prefix, sys.base_prefix, sys.base_exec_prefix))
    parts = [f"{prefix}/{name}" for prefix in prefixes for name in _PYTHON.split()]
    return [sys.executable, *parts, *_library_folders(sys.executable)]


@cache
def _library_folders(python: str) -> list[str]:
    """Return the folders of the shared libraries that Python's own modules load.

    Spack and EasyBuild install each library under a prefix of its own.
    """
    argv = (python, "-I", "-S", "-B", "-c", _LIST_LIBRARIES)
    maps = os.fsdecode(subprocess.run(argv, capture_output=True, env={}, check=False).stdout)
    files = (line[line.index("/") :] for line in maps.splitlines() if "/" in line and ".so" in line)
    return sorted(set(map(os.path.dirname, files)))

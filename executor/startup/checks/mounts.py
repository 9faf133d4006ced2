"""Detection of the file system that contains a path, and whether it is local to this host."""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_LOCAL_KINDS: Final = frozenset(
    {"btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "ramfs", "rootfs", "tmpfs", "xfs", "zfs"}
)
_SCRATCH: Final = (Path("/tmp"), Path("/var/tmp"), Path("/dev/shm"))


@dataclass(frozen=True, slots=True)
class Mount:
    """A mounted file system. `kind` is its type, such as `nfs4`, or empty if unknown."""

    point: Path
    kind: str

    @property
    def is_local(self) -> bool:
        """Whether the file system is on local disk or in memory, so other hosts see it only if exported."""
        return self.kind in _LOCAL_KINDS


def mount_of(path: Path) -> Mount:
    """Return the mounted file system that contains `path`, which need not exist."""
    real, found = path.resolve(), Mount(Path("/"), "")
    try:
        table = Path("/proc/self/mounts").read_text(errors="surrogateescape")
    except OSError:
        return found
    for _, escaped, kind, *_ in map(str.split, table.splitlines()):
        point = Path(re.sub(r"\\([0-7]{3})", lambda digits: chr(int(digits[1], 8)), escaped))
        if real.is_relative_to(point) and len(point.parts) >= len(found.point.parts):
            found = Mount(point, kind)
    return found


def own_scratch(path: Path) -> Path | None:
    """Return the host-local temporary directory, such as /tmp, that contains `path`, or None.

    Paths on a file system mounted inside that directory do not count.
    """
    mount, real = mount_of(path), path.resolve()
    holders = (each for each in _SCRATCH if real.is_relative_to(each) and each.is_relative_to(mount.point))
    return next(holders, None) if mount.is_local else None

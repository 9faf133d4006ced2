"""A script that tests writes, reads and locks on the shared file system from one node.

Run it as `python -m executor.selftest.probe {write,read,lock} PATH [TEXT]`.
"""

import sys
import time
from pathlib import Path
from typing import Final

from libra.system import atomic
from libra.system.locks import take_lock

CONTENT: Final = "content"
VISIBLE_S: Final = 90.0
"""How long to wait for a write to become visible. NFS may cache attributes for 60 s (nfs(5), acregmax)."""
HELD: Final = "the lock is held"


def seconds_until(path: Path, text: str) -> float | None:
    """Wait until the file contains `text`, and return the seconds waited, or None on timeout."""
    began_s = time.monotonic()
    while time.monotonic() - began_s < VISIBLE_S:
        if path.exists() and path.read_text(encoding="utf-8") == text:
            return time.monotonic() - began_s
        time.sleep(0.1)
    return None


def _write(folder: Path, text: str) -> str:
    """Write a folder with an atomic rename, in the same way as a checkpoint."""
    atomic.write_file(atomic.begin_folder(folder) / CONTENT, text, sync=True)
    atomic.commit_folder(folder, overwrite=True)
    return "written"


def _read(path: Path, text: str) -> str:
    waited_s = seconds_until(path, text)
    if waited_s is None:
        sys.exit(f"{path} was replaced, and this node still reads the old file after {VISIBLE_S:g} s")
    return f"{waited_s:.1f}"


def _lock(path: Path) -> str:
    return HELD if take_lock(path) is None else "the lock is free"


if __name__ == "__main__":
    verbs = {"write": _write, "read": _read, "lock": _lock}
    try:
        sys.stdout.write(verbs[sys.argv[1]](Path(sys.argv[2]), *sys.argv[3:]) + "\n")
    except OSError as error:
        sys.exit(str(error))

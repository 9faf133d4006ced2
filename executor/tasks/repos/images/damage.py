"""Detection of a missing or damaged container image on disk, without starting it."""

import os
import struct
from pathlib import Path
from typing import Final

_SIF_HEADER: Final = struct.Struct("<32x10s70xqq")
"""The SIF header's magic string, data offset and data size (github.com/apptainer/sif, pkg/sif/sif.go)."""
_SIF_MAGIC: Final = b"SIF_MAGIC\0"


def looks_damaged(image: Path) -> bool:
    """Return whether an image is neither a complete SIF file nor a folder with a shell and a repository.

    This is only a heuristic, and the container runtime has the final say.
    """
    if image.is_dir():
        has_shell = any(os.path.lexists(image / shell) for shell in ("bin/sh", "usr/bin/sh"))
        return not (has_shell and os.path.lexists(image / "testbed"))
    try:
        with image.open("rb") as file:
            magic, offset, size = _SIF_HEADER.unpack(file.read(_SIF_HEADER.size))
            return magic != _SIF_MAGIC or os.fstat(file.fileno()).st_size < offset + size
    except (OSError, struct.error):
        return True

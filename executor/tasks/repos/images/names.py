"""Interprets image names as paths, archives or registry images, and detects a damaged image on disk."""

import os
import re
import struct
from pathlib import Path
from typing import Final
from urllib.parse import quote

SIF: Final = ".sif"
_TRANSPORT: Final = re.compile(r"\w+://|(?:docker-archive|docker-daemon|oci-archive|oci):")
_REGISTRY: Final = "docker://"

_SIF_HEADER: Final = struct.Struct("<32x10s70xqq")
"""The SIF header's magic string, data offset and data size (github.com/apptainer/sif, pkg/sif/sif.go)."""
_SIF_MAGIC: Final = b"SIF_MAGIC\0"


def is_path(image: str) -> bool:
    """Return whether an image name is a local path, which Apptainer reads without a download.

    A path starts with `/`, `./` or `../`, ends in `.sif`, or exists on disk. Registry names have none of
    these forms.
    """
    if _TRANSPORT.match(image):
        return False
    return image.startswith(("/", "./", "../")) or image.endswith(SIF) or os.path.exists(image)


def source_of(image: str) -> str:
    """Convert an image name to a URI or an absolute path for Apptainer, which runs in another directory."""
    if is_path(image):
        return os.path.abspath(image)
    return image if _TRANSPORT.match(image) else _REGISTRY + image


def beside(image: str, data_folder: Path) -> str:
    """Resolve a local image to an absolute path, looking in `data_folder` and then the working directory.

    A URI or registry name is returned unchanged.
    """
    if _TRANSPORT.match(image):
        return image
    if (data_folder / image).exists() or (is_path(image) and not os.path.exists(image)):
        return os.path.abspath(data_folder / image)
    return os.path.abspath(image) if os.path.exists(image) else image


def entry_name(image: str) -> str:
    """Convert an image name to a safe file name, without `.sif`: `org/repo:tag` becomes `org+repo=tag`.

    Apptainer would take a colon for part of a URI scheme, and cannot mount a path with a comma.
    """
    escaped = quote(image.removeprefix(_REGISTRY), safe="/:@")
    return escaped.replace("/", "+").replace(":", "=")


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

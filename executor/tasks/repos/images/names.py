"""Interpretation of image names as paths, archives, registry images or entries of an image folder."""

import os
import re
from pathlib import Path
from typing import Final
from urllib.parse import quote

SIF: Final = ".sif"
_TRANSPORT: Final = re.compile(r"\w+://|(?:docker-archive|docker-daemon|oci-archive|oci):")
_REGISTRY: Final = "docker://"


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

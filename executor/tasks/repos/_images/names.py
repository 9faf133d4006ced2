"""What the image name of a data set's row stands for: a path, an archive, a registry's image, or a folder's entry."""

import os
import re
from pathlib import Path
from typing import Final
from urllib.parse import quote

SIF: Final = ".sif"
_TRANSPORT: Final = re.compile(r"\w+://|(?:docker-archive|docker-daemon|oci-archive|oci):")
_REGISTRY: Final = "docker://"


def is_path(image: str) -> bool:
    """Whether Apptainer reads the image where it lies. No registry has a name of these forms."""
    if _TRANSPORT.match(image):
        return False
    return image.startswith(("/", "./", "../")) or image.endswith(SIF) or os.path.exists(image)


def source_of(image: str) -> str:
    """Return the image as Apptainer's commands take it. They run in another folder."""
    if is_path(image):
        return os.path.abspath(image)
    return image if _TRANSPORT.match(image) else _REGISTRY + image


def beside(image: str, data_folder: Path) -> str:
    """Return the absolute path of an image that lies beside the data or in the working folder, or else its name."""
    if _TRANSPORT.match(image):
        return image
    if (data_folder / image).exists() or (is_path(image) and not os.path.exists(image)):
        return os.path.abspath(data_folder / image)
    return os.path.abspath(image) if os.path.exists(image) else image


def entry_name(image: str) -> str:
    """Return an image's name in a folder of images, without `SIF`: `org/repo:tag` becomes `org+repo=tag`.

    Apptainer would take a colon for a transport's, and cannot mount a path with a comma.
    """
    escaped = quote(image.removeprefix(_REGISTRY), safe="/:@")
    return escaped.replace("/", "+").replace(":", "=")

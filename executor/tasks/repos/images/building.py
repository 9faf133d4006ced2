"""Building of local Apptainer images from a registry or a `docker save` archive."""

import asyncio
import contextlib
import json
import os
import tarfile
import tempfile
from pathlib import Path
from typing import Final

from executor.tasks.repos.containers import ContainerRuntime
from executor.tasks.repos.images.names import SIF
from executor.tasks.repos.runtime.replies import reason_of
from executor.tasks.tools.workspace import remove_tree
from libra.core.errors import UserError
from libra.core.ids import ToolStatus

PARTIAL: Final = ".partial"
"""The subfolder of the image folder that contains builds in progress."""
_BUILD_S: Final = 7200.0
_ARCHIVES: Final = (".tar", ".tar.gz", ".tgz")


async def build(runtime: ContainerRuntime, source: str, entry: Path) -> str:
    """Build an Apptainer image from `source` and move it to `entry` atomically. Return an error message or ""."""
    (entry.parent / PARTIAL).mkdir(exist_ok=True)
    work = Path(tempfile.mkdtemp(dir=entry.parent / PARTIAL))
    draft, is_sif = work / "image", entry.name.endswith(SIF)
    # The cache would duplicate each image in the home folder. A login node's /tmp is often small.
    options = ["--disable-cache", *(() if is_sif else ("--sandbox", "--fix-perms"))]
    options += [] if os.environ.get("APPTAINER_TMPDIR") else ["--tmpdir", str(work)]
    try:
        built = await runtime.tell(["apptainer", "build", *options, str(draft), source], b"", _BUILD_S)
        if built.status is not ToolStatus.SUCCESS:
            return reason_of(built)
        await asyncio.to_thread(_flush, draft)
        draft.rename(entry)
        return ""
    finally:
        await asyncio.shield(asyncio.to_thread(remove_tree, work))


def _flush(image: Path) -> None:
    """Fsync the image's files, so that a machine crash cannot leave an image with empty files."""
    for path in _files(image):
        with contextlib.suppress(OSError), path.open("rb") as file:
            os.fsync(file.fileno())


def size_bytes(image: Path) -> int:
    """Return the size of a SIF file, or the total size of an unpacked image's files."""
    return sum(path.stat().st_size for path in _files(image))


def _files(image: Path) -> list[Path]:
    if not image.is_dir():
        return [image]
    paths = (Path(folder, name) for folder, _, names in os.walk(image) for name in names)
    return [path for path in paths if not path.is_symlink() and path.is_file()]


def archives_in(folder: Path) -> tuple[dict[str, Path], list[str]]:
    """Find the `docker save` archive of each container image in a folder.

    Returns:
        A map from image name to archive path, and a warning for each unreadable archive. The names omit the
        optional `docker://`, `docker.io/`, `library/` and `:latest`.

    Raises:
        UserError: If the folder has no archives.
    """
    files = sorted(path for path in folder.glob("*") if path.name.endswith(_ARCHIVES))
    if not files:
        raise UserError(f"--archives: {folder} holds no .tar file; name a folder of files from `docker save`")
    found: dict[str, Path] = {}
    warnings: list[str] = []
    for path in files:
        try:
            with tarfile.open(path) as archive:
                manifest = archive.extractfile("manifest.json")
                tags = [
                    tag
                    for image in json.loads(manifest.read() if manifest else "")
                    for tag in image["RepoTags"]
                ]
        except (OSError, EOFError, tarfile.TarError, ValueError, LookupError, TypeError) as error:
            warnings.append(f"warning: {path} is not a whole archive of a tagged image ({error})")
            continue
        found |= dict.fromkeys(map(plain_name, tags), path.absolute())
    return found, warnings


def plain_name(image: str) -> str:
    """Normalize an image name by removing the default prefixes and the `:latest` tag, which are optional.

    Docker and podman may add or omit these parts.
    """
    name = image.removeprefix("docker://").removeprefix("docker.io/").removeprefix("library/")
    return name.removesuffix(":latest")

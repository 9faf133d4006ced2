"""A set of files in memory or in a folder, such as a repository or its hidden tests."""

import io
import os
import shutil
import tarfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from executor.tasks.tools.private import REPOSITORY, private_paths


@dataclass(frozen=True, slots=True)
class Files:
    """A set of files, given either as in-memory text or as a folder on disk.

    Attributes:
        texts: The file contents, by path.
        folder: A folder whose entire contents are used instead.
    """

    texts: Mapping[str, str] = field(default_factory=dict)
    folder: Path | None = None

    def copy_to(self, target: Path) -> None:
        """Write the files into `target`, which may already exist. Raises OSError on failure.

        Private files inside the folder, such as hidden tests or the job's data, are left out.
        """
        if self.folder is not None:
            source = os.path.realpath(self.folder)
            shutil.copytree(source, target, symlinks=True, ignore=_private_names, dirs_exist_ok=True)
            return
        for path, text in self.texts.items():
            file = target / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text, encoding="utf-8")

    def archive(self) -> bytes:
        """Return the files as a gzipped tar archive. Raises OSError on failure."""
        kept = io.BytesIO()
        with tarfile.open(fileobj=kept, mode="w:gz", compresslevel=1) as archive:
            if self.folder is not None:
                for path in sorted(self.folder.iterdir()):
                    archive.add(path, path.name)
            for path, text in self.texts.items():
                content = text.encode()
                about = tarfile.TarInfo(path)
                about.size = len(content)
                archive.addfile(about, io.BytesIO(content))
        return kept.getvalue()


def _private_names(folder: str, names: list[str]) -> list[str]:
    """Return the entries not to copy. A `.git` is copied, because its replacement needs its index and tags."""
    private = private_paths()
    return [
        name for name in names if name != ".git" and private.get(f"{folder}/{name}", REPOSITORY) != REPOSITORY
    ]

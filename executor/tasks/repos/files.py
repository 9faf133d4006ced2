"""A set of files in memory or in a folder, such as a repository or its hidden tests."""

import io
import shutil
import tarfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path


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
        """Write the files into `target`, which may already exist. Raises OSError on failure."""
        if self.folder is not None:
            shutil.copytree(self.folder, target, symlinks=True, dirs_exist_ok=True)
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

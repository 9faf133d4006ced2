"""Keeps a sweep the same sweep after it has moved with its project, although its settings have other absolute paths.

`sweep.json` has the digests of its inputs under the paths that they had at first. An input of the same name and
content shows where their folder is now, and settings are hashed as if it had stayed.
"""

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path, PurePath
from typing import Any, TypeVar, cast

from libra.config.document import Document
from sim.sweeps._identity import Arm, Identity
from sim.sweeps.config import SWEEP_FILE

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class FirstPaths:
    """folders: the first path of each folder that has moved, by its present one."""

    folders: Mapping[PurePath, PurePath]

    @classmethod
    def of(cls, directory: Path, now: Identity) -> "FirstPaths":
        """Compare the present inputs with those of the sweep in a folder."""
        known: dict[str, str] = {}
        with suppress(OSError, ValueError, LookupError, TypeError):  # Opening the sweep explains such a file.
            inputs = json.loads((directory / SWEEP_FILE).read_bytes())["inputs"]
            known = {**inputs["files"], **inputs["policies"]}
        present = {**now.files, **now.policies}
        gone = {(PurePath(path).name, digest): path for path, digest in known.items() if path not in present}
        pairs = (
            (path, gone.get((PurePath(path).name, digest))) for path, digest in present.items() if digest
        )
        return cls(dict(_folders(path, first) for path, first in pairs if first and path not in known))

    def document(self, document: Document) -> Document:
        """Return a document to hash, which cannot be resolved."""
        return replace(document, tree=self._restored(document.tree)) if self.folders else document

    def arm(self, arm: Arm) -> Arm:
        """Return an arm to hash."""
        first = replace(arm.first, document=self.document(arm.first.document))
        return replace(arm, first=first, files=self._restored(dict(arm.files)))

    def identity(self, identity: Identity) -> Identity:
        """Return an identity whose policies have their first names."""
        return replace(identity, policies=self._restored(dict(identity.policies)))

    def _restored(self, value: T) -> T:
        if isinstance(value, dict):
            items = cast(dict[Any, Any], value).items()
            return cast(T, {self._restored(key): self._restored(item) for key, item in items})
        if isinstance(value, list):
            return cast(T, [self._restored(item) for item in cast(list[Any], value)])
        if isinstance(value, str) and os.path.isabs(value):
            for folder, first in self.folders.items():
                if PurePath(value).is_relative_to(folder):
                    return cast(T, str(first / PurePath(value).relative_to(folder)))
        return value


def _folders(present: str, first: str) -> tuple[PurePath, PurePath]:
    """Return two paths of one file without the ending that they share. Neither becomes the root."""
    now, before = PurePath(present), PurePath(first)
    while now.name == before.name and min(len(now.parts), len(before.parts)) > 2:
        now, before = now.parent, before.parent
    return now, before

"""Lets a sweep resume after its project directory moves, which changes absolute paths in its config.

A move is detected when an input file has the name and content stored in `sweep.json`, but another path. The
config is then hashed with the original paths, so that it still matches.
"""

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path, PurePath
from typing import Any, cast

from libra.config.reading.tree import Document
from sim.sweeps.config import SWEEP_FILE
from sim.sweeps.identity import Arm, Identity


@dataclass(frozen=True, slots=True)
class FirstPaths:
    """A mapping from the current to the original paths of a sweep's moved input directories."""

    folders: Mapping[PurePath, PurePath]

    @classmethod
    def of(cls, directory: Path, now: Identity) -> "FirstPaths":
        """Detect moved directories by matching the current inputs with those stored in a sweep directory."""
        known: dict[str, str] = {}
        # An invalid file is handled when the sweep is opened.
        with suppress(OSError, ValueError, LookupError, TypeError):
            inputs = json.loads((directory / SWEEP_FILE).read_bytes())["inputs"]
            known = {**inputs["files"], **inputs["policies"]}
        present = {**now.files, **now.policies}
        gone = {(PurePath(path).name, digest): path for path, digest in known.items() if path not in present}
        pairs = (
            (path, gone.get((PurePath(path).name, digest))) for path, digest in present.items() if digest
        )
        return cls(
            dict(_strip_common_suffix(path, first) for path, first in pairs if first and path not in known)
        )

    def document(self, document: Document) -> Document:
        """Return the config with its pre-move paths restored.

        Use the result only for hashing. Do not resolve it, because its inputs are no longer at those paths.
        """
        return replace(document, tree=self._restored(document.tree)) if self.folders else document

    def arm(self, arm: Arm) -> Arm:
        """Return the sweep variant with its original paths restored, for hashing."""
        first = replace(arm.first, document=self.document(arm.first.document))
        return replace(arm, first=first, files=self._restored(dict(arm.files)))

    def identity(self, identity: Identity) -> Identity:
        """Return the sweep's input digests, with pre-move paths restored in the names of policy files."""
        return replace(identity, policies=self._restored(dict(identity.policies)))

    def _restored[T](self, value: T) -> T:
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


def _strip_common_suffix(present: str, first: str) -> tuple[PurePath, PurePath]:
    """Strip the common trailing components from two paths of a file, stopping short of the root."""
    now, before = PurePath(present), PurePath(first)
    while now.name == before.name and min(len(now.parts), len(before.parts)) > 2:
        now, before = now.parent, before.parent
    return now, before

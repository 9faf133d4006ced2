"""Identifies the code version of a simulated run, for its manifest."""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from libra.record.host import WORLD_PACKAGES, code_hash, git_state
from libra.record.manifest import package_versions

PACKAGES: Final = WORLD_PACKAGES["sim"]
"""The packages whose source code affects simulation results."""
_IMPORTED_HASH: Final = code_hash(PACKAGES)


@dataclass(frozen=True, slots=True)
class Provenance:
    """Caller-supplied metadata about the code and host, for a run's manifest.

    Attributes:
        calibration_id: Identifies the caller's own cost model, if it supplies one.
    """

    commit: str = ""
    dirty: bool = False
    code_hash: str = ""
    cell: Mapping[str, Any] | None = None
    calibration_id: str = ""


def provenance(warn: Callable[[str], None] = lambda warning: None) -> Provenance:
    """Return the git commit and source hash of the running code.

    If the source files were edited after import, warn and return a hash that matches neither the old nor the
    new code.
    """
    commit, dirty = git_state(PACKAGES)
    if (digest := source_hash()) != _IMPORTED_HASH:
        warn("Libra's source files changed since they were imported; restart Python to run the new code")
        dirty = True
    return Provenance(commit=commit, dirty=dirty, code_hash=digest)


def source_hash() -> str:
    """Return the `code_hash` of `provenance`, without asking git."""
    digest = code_hash(PACKAGES)
    return (
        digest if digest == _IMPORTED_HASH else hashlib.sha256((_IMPORTED_HASH + digest).encode()).hexdigest()
    )


def software_hash(source: str) -> str:
    """Combine the hash of Libra's source with the versions of Python and the numerical libraries."""
    return hashlib.sha256(f"{source}{package_versions()}".encode()).hexdigest()

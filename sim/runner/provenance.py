"""Identifies the code version of a simulated run, for its manifest."""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from libra.core.errors import UserError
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


def provenance() -> Provenance:
    """Return the git commit and source hash of the running code. Raises UserError as `source_hash` does."""
    commit, dirty = git_state(PACKAGES)
    return Provenance(commit=commit, dirty=dirty, code_hash=source_hash())


def source_hash() -> str:
    """Return the `code_hash` of `provenance`, without asking git.

    Raises:
        UserError: If the source files were edited after import, so that a result could mix old and new code.
    """
    if code_hash(PACKAGES) != _IMPORTED_HASH:
        raise UserError("Libra's source files changed since they were imported", fix="restart Python")
    return _IMPORTED_HASH


def software_hash(source: str) -> str:
    """Combine the hash of Libra's source with the versions of Python and the numerical libraries."""
    return hashlib.sha256(f"{source}{package_versions()}".encode()).hexdigest()

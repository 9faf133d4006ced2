"""Identifies the code version of a simulated run, for its manifest and for the result of a replay."""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from libra.core.errors import UserError
from libra.migrations.record import commit_of
from libra.record.host import BACKEND_PACKAGES, code_hash, git_state
from libra.record.manifest import package_versions

PACKAGES: Final = BACKEND_PACKAGES["sim"]
"""The packages whose source code affects simulation results."""
_IMPORTED_HASH: Final = code_hash(PACKAGES)


@dataclass(frozen=True, slots=True)
class Provenance:
    """Caller-supplied metadata about the code, sweep cell and cost model, for a run's manifest.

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
    """Return the hash of the source files that affect simulation results, without running git.

    Raises:
        UserError: If the source files were edited after import, so that a result could mix old and new code.
    """
    if code_hash(PACKAGES) != _IMPORTED_HASH:
        raise UserError("Libra's source files changed since they were imported", fix="restart Python")
    return _IMPORTED_HASH


def software_hash(source: str) -> str:
    """Combine the hash of Libra's source with the versions of the numerical libraries.

    The version of Python does not count, because simulations give the same records on all of them.
    """
    libraries = {name: version for name, version in package_versions().items() if name != "python"}
    return hashlib.sha256(f"{source}{libraries}".encode()).hexdigest()


@dataclass(frozen=True, slots=True)
class ReplayResult:
    """The result of replaying a recorded run and comparing the actions with the record.

    Attributes:
        num_events: The number of events compared.
        num_actions: The number of actions compared.
        difference: The first mismatch, with its sequence number, or "".
    """

    num_events: int
    num_actions: int
    difference: str = ""


def version_note(manifest: Mapping[str, Any], changed_roles: Sequence[str] = ()) -> str:
    """Return a hint to append to a replay mismatch if different code made the record, or ""."""
    packages, recorded = BACKEND_PACKAGES.get(manifest.get("world", "")), manifest.get("code_hash")
    older = [f"the {role} policy" for role in changed_roles]
    fix = "use that version"
    if packages and recorded and recorded != code_hash(packages):
        older.append("Libra")
        if commit := commit_of(manifest):
            fix = f"check out commit {commit}"
    if not older:
        return ""
    return f" (recorded with another version of {' and '.join(older)}; {fix} for an exact replay)"

"""Helpers shared by run replay and fleet replay, both exported by `sim.replay`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from libra.migrations.releases import commit_of
from libra.record.host import WORLD_PACKAGES, code_hash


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
    packages, recorded = WORLD_PACKAGES.get(manifest.get("world", "")), manifest.get("code_hash")
    older = [f"the {role} policy" for role in changed_roles]
    fix = "use that version"
    if packages and recorded and recorded != code_hash(packages):
        older.append("Libra")
        if commit := commit_of(manifest):
            fix = f"check out commit {commit}"
    if not older:
        return ""
    return f" (recorded with another version of {' and '.join(older)}; {fix} for an exact replay)"

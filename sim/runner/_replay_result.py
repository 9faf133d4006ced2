"""What the replay of a run and the replay of a fleet have in common. `sim.replay` exports both names."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from libra.record.host import WORLD_PACKAGES, code_hash


@dataclass(frozen=True, slots=True)
class ReplayResult:
    """num_events, num_actions: compared. difference: empty, or what differs first, with its sequence number."""

    num_events: int
    num_actions: int
    difference: str = ""


def version_note(manifest: Mapping[str, Any], changed_roles: Sequence[str] = ()) -> str:
    """What to append to a difference if other code made the record; empty if this code did."""
    packages, recorded = WORLD_PACKAGES.get(manifest.get("world", "")), manifest.get("code_hash")
    older = [f"the {role} policy" for role in changed_roles]
    fix = "use that version"
    if packages and recorded and recorded != code_hash(packages):
        older.append("Libra")
        if manifest.get("commit") and not manifest.get("dirty"):
            fix = f"check out commit {manifest['commit']:.12}"
    if not older:
        return ""
    return f" (recorded with another version of {' and '.join(older)}; {fix} for an exact replay)"

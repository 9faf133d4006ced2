"""Which code a simulated run came from: what its manifest says of that."""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from libra.record.host import WORLD_PACKAGES, code_hash, git_state

PACKAGES: Final = WORLD_PACKAGES["sim"]
"""Whose sources a simulated result depends on."""
_IMPORTED_HASH: Final = code_hash(PACKAGES)


@dataclass(frozen=True, slots=True)
class Provenance:
    """What the caller knows about the code and the host, for the manifest. calibration_id: of costs of its own."""

    commit: str = ""
    dirty: bool = False
    code_hash: str = ""
    cell: Mapping[str, Any] | None = None
    calibration_id: str = ""


def provenance(warn: Callable[[str], None] = lambda warning: None) -> Provenance:
    """Of the code that runs. If its files were edited since the import, it has the hash of neither version."""
    commit, dirty = git_state(PACKAGES)
    digest = code_hash(PACKAGES)
    if digest != _IMPORTED_HASH:
        warn("Libra's source files changed since they were imported; restart Python to run the new code")
        digest, dirty = hashlib.sha256((_IMPORTED_HASH + digest).encode()).hexdigest(), True
    return Provenance(commit=commit, dirty=dirty, code_hash=digest)

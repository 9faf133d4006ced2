"""Loads the snapshots of releases up to 0.7, which hold the user's code as bytecode.

Bytecode runs only under the version of Python that wrote it. Another one would load it and then crash.
"""

import pickle
from pathlib import Path
from typing import Any, Final, NoReturn

from libra.core.errors import UserError
from libra.migrations.hashes import migrated_hash
from libra.usercode.bytecode import PYTHON
from libra.usercode.portable import Call

SNAPSHOT_VERSION: Final = 2
"""The format of a snapshot. Version 1 stored no such number."""


def migrated_snapshot(stored: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a stored `Snapshot`. Bytecode of another Python becomes a pickle that refuses to load.

    Raises:
        UserError: If a newer Libra wrote the snapshot.
    """
    fields = dict(stored)
    name, version = fields["names"][0], fields.pop("version", 1)
    if version > SNAPSHOT_VERSION:
        raise UserError(f"was saved by a newer Libra, in format {version}", place=name, fix="upgrade Libra")
    if version == SNAPSHOT_VERSION:
        return fields
    python = fields.pop("python", "")
    fields["hashes"] = tuple(migrated_hash(each, python) for each in fields.pop("digests"))
    if python != PYTHON:
        if has_bytecode(fields["by_import"]):
            fields["by_import"] = b""
        if not fields["by_value"] or has_bytecode(fields["by_value"]):
            fields["by_value"] = pickle.dumps(Call(refuse, (name, python)))
    return fields


def has_bytecode(pickled: bytes) -> bool:
    """Return whether the pickle of a snapshot may hold bytecode, without loading it."""
    return b"marshal" in pickled or _has_unversioned_bytecode(pickled)


def check_bytecode(pickled: bytes, file: Path) -> None:
    """Raise UserError if a file's pickle has bytecode of releases up to 0.4, which did not record their Python."""
    if _has_unversioned_bytecode(pickled):
        refuse(str(file), "")


def refuse(name: str, python: str) -> NoReturn:
    """Raise the UserError for bytecode of Python version `python`, which is "" if unknown."""
    writer = f"Python {python}" if python else "an unknown version of Python"
    raise UserError(
        f"{name}: was saved by {writer} as bytecode, and this is Python {PYTHON}; run the script or notebook that "
        "defines it again, with the same output folder"
    )


def _has_unversioned_bytecode(pickled: bytes) -> bool:
    """Return whether a pickle has cloudpickle's own code objects. Later releases load all code by `_restored`."""
    return b"_builtin_type" in pickled and b"CodeType" in pickled and b"_restored" not in pickled

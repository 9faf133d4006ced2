"""Checks whether `--fresh` may safely delete a directory's contents."""

import json
from pathlib import Path
from typing import Any, cast

from libra.core.errors import ANOTHER_OUT, FRESH, UserError
from libra.system.locks import is_in_use
from sim.sweeps.config import SWEEP_FILE


def check_removable(directory: Path, marker: str) -> None:
    """Raise `UserError` unless the directory is missing, is empty, or contains an idle Libra run or sweep.

    Args:
        marker: The file that identifies the run or sweep: `manifest.json` or `sweep.json`.
    """
    if not directory.exists() or (directory.is_dir() and not any(directory.iterdir())):
        return
    path = directory / marker
    if not path.exists():
        raise UserError(
            (f"holds no {marker}, so ", FRESH, " does not remove it"), place=directory, fix=ANOTHER_OUT
        )
    if not is_ours(path):
        raise UserError(
            ("was not written by Libra, so ", FRESH, " does not remove it"), place=path, fix=ANOTHER_OUT
        )
    if is_in_use(path):
        raise UserError(
            "a sweep is running in it", place=directory, fix=("wait for it to finish or ", ANOTHER_OUT)
        )


def is_ours(path: Path) -> bool:
    """Return whether a `manifest.json` or `sweep.json` has the fields that Libra writes."""
    try:
        found = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return False
    if not isinstance(found, dict):
        return False
    fields = cast(dict[str, Any], found)
    if not isinstance(fields.get("schema_version"), int):
        return False
    if path.name == SWEEP_FILE:
        return isinstance(fields.get("experiment_hash"), str)
    return fields.get("world") in ("sim", "executor") and isinstance(fields.get("config_sha256"), str)

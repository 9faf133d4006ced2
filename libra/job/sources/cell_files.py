"""Lookup of the config files that a sweep of a training job writes, one per cell (grid point and seed)."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

from libra.config.validate import nearest_hint
from libra.core.errors import UserError

JOBS: Final = "jobs"
"""The subfolder of a sweep's directory that contains one config file per simulation."""
HEADER: Final = "# Written by `python -m sim sweep`"
_SWEEP_FILE: Final = "sweep.json"


def cell_file(sweep: Path, name: str) -> Path:
    """Return the path of the config file for one cell (simulation) of a sweep."""
    return sweep / JOBS / f"{name}.yaml"


def find_cell_file(given: Path, cell: str | None) -> Path | None:
    """Return the config file of one sweep cell (simulation), or None if `given` is not a sweep or cell folder.

    Args:
        cell: The cell's name, needed if `given` is the sweep's folder.

    Raises:
        UserError: If the cell is invalid or has no file.
    """
    folder = given.parent if given.name in ("manifest.json", _SWEEP_FILE) else given
    if folder.is_dir() and folder.parent.name == "cells" and "seed=" in folder.name:
        if cell is not None and Path(cell).name != folder.name:
            raise UserError(f"--cell {cell}: {given} is already a cell; leave out --cell")
        sweep, name = folder.parent.parent, folder.name
    elif (folder / _SWEEP_FILE).is_file():
        sweep, name = folder, _full_name(folder / _SWEEP_FILE, cell)
    else:
        return None
    return existing_cell_file(sweep, name)


def existing_cell_file(sweep: Path, name: str) -> Path:
    """Return the config file of one sweep cell (simulation), raising UserError if it does not exist."""
    if not (file := cell_file(sweep, name)).is_file():
        raise UserError(
            f"{sweep}: has no file for this cell, which only a sweep of a job with executor.model_path writes; "
            f"sweep such a job again, or name the sweep's file, with --cell {name}"
        )
    return file


def cell_name(point: Mapping[str, str], seed: int | str) -> str:
    """Return the percent-encoded name of one simulation in a sweep: `axis=point,...,seed=n`."""
    pairs = [*point.items(), ("seed", str(seed))]
    return ",".join(f"{quote(axis, safe='')}={quote(name, safe='')}" for axis, name in pairs)


def _full_name(file: Path, cell: str | None) -> str:
    """Return a sweep cell's canonical name, with axes in the sweep's order and the first seed by default."""
    try:
        described = json.loads(file.read_bytes())
        axes: dict[str, list[str]] = dict(described["axes"])
        seeds = [str(seed) for seed in described["seeds"]]
        example = cell_name({axis: points[0] for axis, points in axes.items()}, seeds[0])
    except (OSError, ValueError, LookupError, TypeError):
        raise UserError(
            f"{file}: does not describe a sweep's cells; name an experiment file (*.yaml)"
        ) from None
    pairs = [part.partition("=") for part in Path(cell).name.split(",")] if cell is not None else []
    chosen = {unquote(axis): unquote(point) for axis, _, point in pairs}
    if len(chosen) != len(pairs) or chosen.keys() - {"seed"} != axes.keys():
        raise UserError(f"{file.parent}: is a sweep; name one point of each axis, as in --cell {example}")
    chosen.setdefault("seed", seeds[0])
    for axis, points in {**axes, "seed": seeds}.items():
        if chosen[axis] not in points:
            hint = nearest_hint(chosen[axis], points)
            raise UserError(f"--cell {cell}: {chosen[axis]} is not a point of {axis}{hint}")
    return cell_name({axis: chosen[axis] for axis in axes}, chosen["seed"])

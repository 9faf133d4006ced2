"""Computes input fingerprints for results from release 0.5 or earlier, so that they can be reused.

Those releases stored only one hash of the whole sweep config. To verify it, the current config is first
restricted to the stored seeds and variants, and must then have that hash.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any, cast

from libra.config._sources.cell_files import cell_name
from libra.config.cells import value_name
from libra.config.document import Document
from libra.config.resolve import hash_tree
from libra.record.directory import read_json
from sim.sweeps._identity import (
    Arm,
    arm_name,
    arms_of,
    check_same_inputs,
    description,
    identity_of_arms,
    without_site,
)
from sim.sweeps.config import CELLS
from sim.sweeps.grid import Cell, Grid, hash_files


def adopted_stamps(
    directory: Path, found: Mapping[str, Any], grid: Grid, document: Document, level: str
) -> dict[str, str]:
    """Return input fingerprints for an old sweep's finished simulations, by simulation name.

    `found` is the stored `sweep.json`, from release 0.5 or earlier. Raises UserError if it describes a
    different job.
    """
    original, cells = document, grid.cells
    # On failure, the check below reports a different experiment.
    with suppress(LookupError, TypeError, StopIteration):
        versions = _candidate_configs(document, found)
        original = next(
            each for each in versions if hash_tree(without_site(each)) == found["experiment_hash"]
        )
        cells = _first_cells(grid, found)
    arms = arms_of(cells)
    identity = identity_of_arms(arms.values(), found.get("baseline", {}), original)
    files = hash_files(arm.resolved for arm in arms.values())
    check_same_inputs(directory, found, description(grid, original, "", files, level, identity))
    stamps: dict[str, str] = {}
    seeds: list[int] = found["seeds"]
    for arm, seed in product(arms.values(), seeds):
        name = cell_name(arm.first.point, seed)
        if (file := directory / CELLS / name / "manifest.json").exists():
            stamps[name] = _stamp(arm, level, read_json(file).get("policies", {}))
    return stamps


def _stamp(arm: Arm, level: str, recorded: Mapping[str, str]) -> str:
    own = arm.of_own_policies(recorded)
    return arm.stamp(level, own if arm.resolved.changed_policies(own) else None)


def _candidate_configs(document: Document, found: Mapping[str, Any]) -> Iterator[Document]:
    """Yield guesses at a stored sweep's original config, to test against its hash.

    The first is the current config. The others use the seeds, axes, baseline and metric of the stored
    `sweep.json` (`found`), in every equivalent spelling.
    """
    yield document
    block: dict[str, Any] = document.tree.get("sweep") or {}
    axes = {axis: _restrict_axis(given, found["axes"][axis]) for axis, given in block.get("axes", {}).items()}
    ways: dict[str, list[Any]] = {
        "axes": [axes, None],
        "seeds": [len(found["seeds"]), found["seeds"], None],
        "baseline": [block.get("baseline"), found["baseline"], None],
        "metric": [block.get("metric"), found["metric"], None],
    }
    for values in product(*ways.values()):
        smaller = document.copy()
        smaller.tree["sweep"] = {
            key: each for key, each in zip(ways, values, strict=True) if each is not None
        }
        yield smaller
        if not smaller.tree["sweep"]:
            del smaller.tree["sweep"]
            yield smaller


def _restrict_axis(axis: Any, names: list[str]) -> Any:
    """Return a sweep axis restricted to the named values. A list axis also takes their order."""
    if isinstance(axis, list):
        values = {value_name(each): each for each in cast(list[Any], axis)}
        return [values[name] for name in names]
    return {name: overrides for name, overrides in axis.items() if str(name) in names}


def _first_cells(grid: Grid, found: Mapping[str, Any]) -> list[Cell]:
    """Return one simulation per variant of the stored sweep, using its first seed."""
    seed = found["seeds"][0]
    cells: list[Cell] = []
    for cell in {arm_name(each): each for each in grid.cells}.values():
        if all(name in found["axes"][axis] for axis, name in cell.point.items()):
            document = cell.document.copy()
            document.replace("seed", seed, "the sweep")
            cells.append(replace(cell, name=cell_name(cell.point, seed), seed=seed, document=document))
    return cells

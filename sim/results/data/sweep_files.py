"""Reads and validates a sweep directory's files, raising a UserError that names any invalid file."""

import itertools
import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias, cast

from libra.core.errors import UserError
from libra.record.versions import stored_version
from libra.results.arguments import folder_of
from libra.results.attempts import last_attempt
from libra.results.run import RecordedRun
from sim.sweeps.config import CELLS, EARLIER, SWEEP_VERSION

CellKey: TypeAlias = tuple[Any, ...]
"""The key of one simulation: its value on each sweep axis, then its seed. A variant's key omits the seed."""


@dataclass(frozen=True, slots=True)
class SweepFile:
    """The contents of `sweep.json`.

    Attributes:
        axes: The values of each axis.
        baseline: For each axis that has one, the value that the others are compared with.
    """

    name: str
    axes: Mapping[str, list[str]]
    seeds: list[int]
    baseline: Mapping[str, str]
    metric: str
    experiment_hash: str
    code_hash: str

    def points(self) -> Iterator[dict[str, str]]:
        """Yield every grid point, varying the first axis slowest, or one empty point if there are no axes."""
        for names in itertools.product(*self.axes.values()):
            yield dict(zip(self.axes, names, strict=True))

    def key(self, point: Mapping[str, Any], seed: Any, path: Path) -> CellKey:
        """Return a simulation's key (axis values, then seed), checking that the point is in the grid."""
        key = (*(str(point.get(axis)) for axis in self.axes), seed)
        if any(name not in points for name, points in zip(key, self.axes.values(), strict=False)):
            raise UserError(f"{path}: belongs to point {dict(point)}, which is not in sweep.json; remove it")
        return key


@dataclass(frozen=True, slots=True)
class FailedCell:
    """A simulation of a sweep that failed, with its error message."""

    key: CellKey
    point: Mapping[str, str]
    seed: int
    error: str


def points_in_order(file: SweepFile, compared: str) -> list[dict[str, str]]:
    """Return the grid points in table order.

    Points that differ only on the axis `compared` are adjacent, with the baseline first.
    """
    first = file.baseline.get(compared)
    order = {axis: {name: i for i, name in enumerate(points)} for axis, points in file.axes.items()}

    def place(point: dict[str, str]) -> tuple[Any, ...]:
        others = [order[axis][point[axis]] for axis in file.axes if axis != compared]
        own = [point[compared] != first, order[compared][point[compared]]] if compared else []
        return (*others, *own)

    return sorted(file.points(), key=place)


def is_sweep(directory: Path) -> bool:
    """Return whether the directory contains a sweep."""
    return (directory / "sweep.json").is_file()


def is_archive(directory: Path) -> bool:
    """Return whether `directory` is an archive of a sweep's outdated runs (`earlier/N`), which has no `cells/`."""
    return (
        is_sweep(directory)
        and directory.resolve().parent.name == EARLIER
        and not (directory / CELLS).exists()
    )


def result_folder(directory: Path | str) -> Path:
    """Return the directory that contains a sweep's or run's results, or raise UserError.

    For a real run that was resumed, this is the latest attempt's directory.
    """
    path = last_attempt(folder_of("directory", directory))
    if path.is_dir() and not is_sweep(path) and not (path / "manifest.json").is_file():
        raise UserError(
            f"{path}: holds neither a run (manifest.json) nor a sweep (sweep.json); give one of them"
        )
    return path


def read_sweep_file(directory: Path) -> SweepFile:
    """Read and check `sweep.json`."""
    path = directory / "sweep.json"
    content = _read_object(path)
    stored_version(content, path, newest=SWEEP_VERSION)
    try:
        axes = {str(axis): [str(name) for name in points] for axis, points in content["axes"].items()}
        baseline = {str(axis): str(name) for axis, name in content["baseline"].items()}
        seeds = [int(seed) for seed in content["seeds"]]
        metric = str(content["metric"])
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise UserError(f"{path}: damaged ({type(error).__name__}: {error}); run the sweep again") from error
    for axis, name in baseline.items():
        if name not in axes.get(axis, ()):
            raise UserError(
                f"{path}: baseline {axis}={name} is not a point of the sweep; run the sweep again"
            )
    if not seeds or not all(axes.values()):
        raise UserError(f"{path}: has no seed or an axis without points; run the sweep again")
    hashes = (str(content.get(name, "")) for name in ("experiment_hash", "code_hash"))
    return SweepFile(str(content.get("name", "")), axes, seeds, baseline, metric, *hashes)


def finished_cells[RunT: RecordedRun](
    directory: Path, file: SweepFile, open_run: Callable[[Path], RunT]
) -> dict[CellKey, RunT]:
    """Return a sweep's recorded runs, even cut-off ones, keyed by axis values and seed in grid order."""
    found: dict[CellKey, RunT] = {}
    for path in sorted((directory if is_archive(directory) else directory / CELLS).glob("[!.]*")):
        if not any((path / name).exists() for name in ("manifest.json", "summary.json")):
            continue  # The directory contains only user files, which --fresh kept.
        run = open_run(path)
        run.record.may_move_to(partial(_possible_locations, directory, path.name))
        cell = run.manifest.get("cell")
        if not isinstance(cell, dict):
            raise UserError(f"{path / 'manifest.json'}: names no cell of a sweep; remove {path}")
        cell = cast(dict[str, Any], cell)
        found[file.key(cell.get("point", {}), cell.get("seed"), path)] = run
    grid = ((*point.values(), seed) for point in file.points() for seed in file.seeds)
    return {key: found[key] for key in grid if key in found}


def _possible_locations(directory: Path, name: str) -> list[Path]:
    """Return the paths at which a sweep's run may be stored: in `cells/`, or in an archive under `earlier/`."""
    return [folder / name for folder in (directory / CELLS, *(directory / EARLIER).glob("*"))]


def read_failed(directory: Path, file: SweepFile) -> list[FailedCell]:
    """Return the sweep's failed simulations, sorted by file name."""
    cells: list[FailedCell] = []
    for path in sorted((directory / "failed").glob("[!.]*.json")):
        content = _read_object(path)
        point, seed = content.get("point"), content.get("seed")
        if not isinstance(point, dict) or not isinstance(seed, int):
            raise UserError(f"{path}: names no cell; remove it and run the sweep again")
        point = {str(axis): str(name) for axis, name in cast(dict[Any, Any], point).items()}
        cells.append(FailedCell(file.key(point, seed, path), point, seed, str(content.get("error", ""))))
    return cells


def _read_object(path: Path) -> dict[str, Any]:
    try:
        content = json.loads(path.read_bytes())
    except FileNotFoundError:
        raise UserError(f"{path}: missing; give the directory of a sweep or of a run") from None
    except (OSError, ValueError) as error:
        raise UserError(f"{path}: damaged ({error}); run the sweep again") from error
    if not isinstance(content, dict):
        raise UserError(f"{path}: holds no object; run the sweep again")
    return cast(dict[str, Any], content)

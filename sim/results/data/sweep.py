"""Loads a sweep's cells, each one simulation of a variant (arm) with one seed.

Failed, cut-off and missing cells still get a row with their status. Cells that were cut off (`time_limit`)
are excluded from means, because they did less work than the others.
"""

import reprlib
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import product
from math import nan
from numbers import Integral
from pathlib import Path
from typing import Any, Final, Generic, TypeVar

import pandas as pd

from libra.config.reading.tree import dotted, leaves
from libra.core.errors import UserError
from libra.job.policies.sections import SECTIONS, section_key
from libra.job.sources.arguments import cell_name, existing_cell_file
from libra.policies.registry import Role
from libra.record.frames import Frame
from libra.record.reader import Run
from libra.record.summary.metrics import METRICS
from libra.results.arguments import folder_of, refuse
from libra.results.run import RecordedRun
from sim.results.data.conditions import (
    costs_line,
    job_statement,
    setup_line,
)
from sim.results.data.job_differences import Config, own_roles
from sim.results.data.sweep_files import (
    CellKey,
    FailedCell,
    SweepFile,
    finished_cells,
    read_failed,
    read_sweep_file,
)
from sim.results.labels import Arm, meant_metric, points_of
from sim.runner.endings import FINISHED
from sim.sweeps.config import CELLS

_COLLISION_SUFFIX: Final = "_value"
"""The suffix for a column whose name collides with an axis or a metric."""
_NO_NUMBER: Final = ("None", "none")

RunT = TypeVar("RunT", bound=RecordedRun, covariant=True)


@dataclass(frozen=True, slots=True)
class Setting:
    """A numeric config setting and its value in each sweep variant that has it.

    Attributes:
        key: The dotted key, as passed to `set=`.
        role: The kind of scheduling policy that the setting belongs to (such as routing), if any.
    """

    key: str
    role: Role | None
    values: Mapping[CellKey, float]

    @property
    def name(self) -> str:
        """The setting's dotted key, without the section prefix if it belongs to a scheduling policy."""
        return self.key.removeprefix(f"{section_key(self.role)}.") if self.role else self.key


def _setting_columns(
    axes: Mapping[str, Sequence[str]], configs: Mapping[CellKey, Config | None], taken: Collection[str]
) -> dict[str, Setting]:
    """Return the numeric settings to add to a sweep's DataFrame, by column name.

    They are the numeric axes, the settings of user-defined policies, and any others that vary.

    Args:
        configs: Each variant's config, or None if it has no record yet.
        taken: The column names already in use.
    """
    values: dict[str, dict[CellKey, float]] = {}
    of_users: set[str] = set()
    for arm, config in configs.items():
        own = tuple(f"{section_key(role)}." for role in own_roles(config or {}))
        for key, value in _numbers(config or {}):
            values.setdefault(key, {})[arm] = value
            if key.startswith(own):
                of_users.add(key)
    kept = {key: each for key, each in values.items() if key in of_users or len(set(each.values())) > 1}
    for place, (axis, points) in enumerate(axes.items()):
        if numbers := _as_numbers(points):
            kept[axis] = {arm: numbers[arm[place]] for arm in configs}
    settings = [Setting(key, _role_of(key), each) for key, each in kept.items()]
    counts = Counter(each.name for each in settings)
    names = (each.name if counts[each.name] == 1 else each.key for each in settings)
    return {
        name + _COLLISION_SUFFIX * (name in taken): each for name, each in zip(names, settings, strict=True)
    }


def _numbers(config: Config) -> Iterator[tuple[str, float]]:
    for path, value in leaves(config, _is_section):
        if type(value) in (int, float) and path != ("seed",):
            yield dotted(path), float(value)


def _is_section(path: tuple[Any, ...], value: object) -> bool:
    return isinstance(value, dict) or path == ("heterogeneous_rollout", "instances")


def _as_numbers(points: Sequence[str]) -> dict[str, float]:
    """Return each axis value as a number, or {} unless the whole axis is numeric."""
    try:
        return {point: nan if point in _NO_NUMBER else float(point) for point in points}
    except ValueError:
        return {}


def _role_of(key: str) -> Role | None:
    for role in SECTIONS:
        if key.startswith(f"{section_key(role)}."):
            return role
    return None


class SweepData(ABC, Generic[RunT]):  # noqa: UP046 - its variance would be inferred as invariant
    """The runs and metrics stored in the directory of a finished or partial sweep."""

    def __init__(self, directory: Path | str) -> None:
        self.directory = folder_of("directory", directory)
        self.file: SweepFile = read_sweep_file(self.directory)
        self._cells = finished_cells(self.directory, self.file, self._open_run)
        self.failed: list[FailedCell] = [
            cell for cell in read_failed(self.directory, self.file) if cell.key not in self._cells
        ]

    @abstractmethod
    def _open_run(self, folder: Path) -> RunT:
        """Open the run stored in `folder`."""

    @property
    def name(self) -> str:
        """The experiment's name, or the directory's name if the experiment has none."""
        return self.file.name or self.directory.name

    @property
    def axes(self) -> list[str]:
        """The names of the sweep's axes."""
        return list(self.file.axes)

    @property
    def axis(self) -> str:
        """The axis along which variants are compared: the first that has a baseline, or the first of all.

        Empty if the sweep varies only the seed.
        """
        return next(iter([*self.file.baseline, *self.file.axes]), "")

    @property
    def other_axes(self) -> list[str]:
        """The sweep's axes other than the comparison axis, `axis`."""
        return [axis for axis in self.axes if axis != self.axis]

    @property
    def scheduling(self) -> list[tuple[Mapping[str, str], Any]]:
        """Each recorded run's grid point, paired with its router config or None.

        The router config is the `heterogeneous_rollout.scheduling` section.
        """
        found: list[tuple[Mapping[str, str], Any]] = []
        for key, run in self._cells.items():
            rollout = run.manifest["config"].get("heterogeneous_rollout")
            point = dict(zip(self.axes, key, strict=False))
            found.append((point, rollout.get("scheduling") if isinstance(rollout, dict) else None))
        return found

    @cached_property
    def frame(self) -> Frame:
        """A DataFrame with one row per simulation (grid point and seed) of the sweep.

        The columns are the axes, `seed`, `status`, `error`, each metric in its own unit (NaN unless
        finished), and the numeric `settings`. The status is `finished`, `failed`, `missing` or a cut-off
        reason such as `time_limit`.
        """
        arms = list(self._measured[self.axes].itertuples(index=False, name=None))
        arms = arms or [()] * len(self._measured)
        columns = {name: [each.values.get(arm, nan) for arm in arms] for name, each in self._settings.items()}
        return pd.concat([self._measured, pd.DataFrame(columns, dtype="float64")], axis="columns")

    @property
    def settings(self) -> list[str]:
        """The names of the columns in `frame` that contain numeric config settings.

        They cover your own policies' settings and any setting that varies. A policy's setting is named
        without its section prefix, and any other by its dotted key. A numeric axis gets a column
        `AXIS_value`, because its own column contains strings.
        """
        return list(self._settings)

    @cached_property
    def _settings(self) -> dict[str, Setting]:
        arms = (tuple(point.values()) for point in self.file.points())
        return _setting_columns(
            self.file.axes, {arm: self._configs.get(arm) for arm in arms}, set(self._measured)
        )

    @cached_property
    def _configs(self) -> dict[CellKey, Config]:
        """The resolved config of each variant that has a record."""
        return {key[:-1]: run.record.config for key, run in self._cells.items()}

    @cached_property
    def _measured(self) -> Frame:
        """A DataFrame of each simulation's grid point, seed, status, error and metrics."""
        errors = {cell.key: cell.error for cell in self.failed}
        rows: list[dict[str, Any]] = []
        for point in self.file.points():
            for seed in self.file.seeds:
                key = (*point.values(), seed)
                run = self._cells.get(key)
                status = status_of(run) if run else "failed" if key in errors else "missing"
                row = {**point, "seed": seed, "status": status, "error": errors.get(key, "")}
                rows.append(row | (run.record.summary if run and status == "finished" else {}))
        head = [*self.axes, "seed", "status", "error"]
        found = {name for row in rows for name in row}
        metrics = [name for name in METRICS if name in found]
        metrics += sorted(found - set(head) - set(metrics))
        if self.file.metric not in metrics:
            metrics.append(self.file.metric)
        frame = pd.DataFrame(rows, columns=[*head, *metrics])
        # Consolidate, because pandas warns about more than 100 separate columns.
        return frame.astype(dict.fromkeys(metrics, "float64")).copy()

    @property
    def metrics(self) -> list[str]:
        """The metrics for which at least one run has a value."""
        return list(self._measured.iloc[:, len(self.axes) + 3 :].dropna(axis="columns", how="all").columns)

    def _arm_key(self, point: Arm | None) -> CellKey:
        return tuple(self.complete_point(point).values())

    @cached_property
    def _arms(self) -> dict[CellKey, dict[int, Run]]:
        """The finished runs, by variant and seed."""
        arms: dict[CellKey, dict[int, Run]] = {}
        for key, run in self._cells.items():
            if status_of(run) == "finished":
                arms.setdefault(key[:-1], {})[key[-1]] = run.record
        return arms

    def _records(self, point: Arm | None = None) -> list[Run]:
        """Return the finished runs of one variant, or of all if `point` is None."""
        arms = self._arms.values() if point is None else [self._arms.get(self._arm_key(point), {})]
        return [run for runs in arms for run in runs.values()]

    def arm_name(self, point: Arm) -> str:
        """Return a variant's display name: its axis values, with the comparison axis first."""
        full = self.complete_point(point)
        return ", ".join(full[axis] for axis in (self.axis, *self.other_axes) if axis) or self.name

    @property
    def description(self) -> str:
        """The `description` from the experiment's config."""
        return next((str(run.config.get("description", "")).strip() for run in self._records()), "")

    @property
    def setup(self) -> str:
        """A one-line summary of the GPUs, model and workload."""
        return setup_line(self._records())

    @property
    def costs(self) -> str:
        """A line that states whether the simulated timings come from measurements, a table or formulas."""
        return costs_line(self._records())

    @property
    def job_summary(self) -> str:
        """A text summary of the job's main settings, marking those that Libra chose automatically.

        It covers batch size, group size, staleness bound, samples in flight and GPU placement.
        """
        return "\n".join(job_statement(self._records()))

    def run(self, point: Arm | None = None, seed: int | None = None) -> RunT:
        """Return the run for one grid point and seed.

        Axes omitted from `point` take their baseline value, or their first value if they have no baseline. `seed`
        defaults to the first.

        Raises:
            UserError: If the point is unknown, or its run failed or has not ended.
        """
        key = (*self.complete_point(point).values(), self._seed(seed))
        if key not in self._cells:
            raise UserError(
                f"{self.directory}: cell {self.cell_name(key)} is not finished; run the sweep again to fill it"
            )
        return self._cells[key]

    def job_file(self, point: Arm | None = None, seed: int | None = None) -> Path:
        """Return the path of a config file that runs one grid point and seed as real training.

        Omitted axes and `seed` have the same defaults as in `run`. Raises UserError unless the sweep
        simulated a training job, which sets `executor.model_path`.
        """
        name = cell_name(self.complete_point(point), self._seed(seed))
        run = self._cells.get((*self._arm_key(point), self._seed(seed)))
        if run is not None and run.directory.parent.name != CELLS:
            raise UserError(
                f"{self.directory}: now holds another sweep; run this one again, which reuses its cells"
            )
        return existing_cell_file(self.directory, name)

    def complete_point(self, point: Arm | None = None) -> dict[str, str]:
        """Return `point` with each omitted axis set to its baseline value, or its first value if it has none.

        Raises UserError for an unknown point.
        """
        full = {axis: self.file.baseline.get(axis, points[0]) for axis, points in self.file.axes.items()}
        return full | points_of(point, self.file.axes)

    def cell_name(self, key: Sequence[Any]) -> str:
        """Format a simulation's key for display, as `axis=point, ..., seed=n`."""
        if not isinstance(key, tuple | list) or len(key) != len(self.axes) + 1:
            refuse("key", key, f"give a tuple of {', '.join([*self.axes, 'seed'])}")
        return ", ".join(f"{name}={value}" for name, value in zip([*self.axes, "seed"], key, strict=True))

    def runs(self, point: Arm | None = None) -> list[RunT]:
        """Return the recorded runs that match `point`, in grid order, including cut-off runs."""
        at = {self.axes.index(axis): name for axis, name in points_of(point, self.file.axes).items()}
        return [run for key, run in self._cells.items() if all(key[i] == name for i, name in at.items())]

    def places(self) -> list[dict[str, str]]:
        """Return every combination of values of the sweep axes other than the comparison axis.

        Returns one empty dict if there are no other axes.
        """
        names = (self.file.axes[axis] for axis in self.other_axes)
        return [dict(zip(self.other_axes, place, strict=True)) for place in product(*names)]

    def representative(self) -> RunT | None:
        """Return one run to show in detail, ideally the baseline's with the first seed.

        Runs recorded only as summaries are skipped, so the result may be None. Finished runs are preferred,
        then those that share the most axis values with the baseline.
        """
        baseline = self.complete_point().values()
        full = [(key, run) for key, run in self._cells.items() if run.is_full]
        # On a tie, `max` keeps the first item, which has the earliest seed.

        def closeness(item: tuple[CellKey, RunT]) -> tuple[bool, int]:
            return status_of(item[1]) == "finished", sum(map(str.__eq__, item[0][:-1], baseline))

        best = max(full, key=closeness, default=None)
        return None if best is None else best[1]

    def at(self, point: Arm) -> Frame:
        """Return the rows of `frame` that match the axis values in `point`."""
        chosen = self.frame
        for axis, name in points_of(point, self.file.axes).items():
            chosen = chosen[chosen[axis] == name]
        return chosen

    def _metric(self, metric: str | None) -> str:
        if not isinstance(metric, str | None):
            refuse("metric", metric, f"give one name, such as {self.file.metric!r}")
        chosen = metric or self.file.metric
        if chosen not in self._measured.columns[len(self.axes) + 3 :]:
            raise UserError(f"{self.directory}: no metric {chosen}", fix=meant_metric(chosen, self.metrics))
        return chosen

    def _seed(self, seed: int | None) -> int:
        if seed is None:
            return self.file.seeds[0]
        if not isinstance(seed, Integral) or seed not in self.file.seeds:
            refuse("seed", seed, f"give one of the sweep's seeds, {reprlib.repr(self.file.seeds)}")
        return int(seed)


def status_of(run: RecordedRun) -> str:
    """Return "finished", or the exit reason of a run that ended early."""
    reason = str(run.manifest["exit_reason"])
    return "finished" if reason in FINISHED else reason

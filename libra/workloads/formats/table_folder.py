# pyarrow has no type stubs, so the type checker cannot infer the types of its results.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportUnknownArgumentType=false
# pyright: reportMissingTypeStubs=false
"""A reader that treats a folder of tables, such as one CSV file per train step, as a single table."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, cast

import numpy as np
import pyarrow as pa

from libra.core.errors import UserError
from libra.system.tables.names import folded, listed
from libra.system.tables.reader import RowFilter, TableFile
from libra.system.tables.table import Cells, Lines, Table
from libra.workloads.formats.rollouts.folders import step_of


class _Line(int):
    """A line number that includes its file's name when formatted in a message."""

    file = ""

    def __format__(self, spec: str) -> str:
        return f"{int(self)} of {self.file}"


class TableFolder(TableFile):
    """A folder of table files with the same columns, read as a single table.

    Raises:
        UserError: If a file's columns differ from the first file's.
    """

    def __init__(self, folder: Path, paths: Sequence[Path], known: Collection[str]) -> None:
        self._files = [TableFile(path, known) for path in paths]
        super().__init__(paths[0], known)
        self._folder = folder
        own = set(map(folded, self.names))
        for file in self._files:
            if set(map(folded, file.names)) != own:
                raise UserError(
                    f"{file.path}: has the columns {listed(file.names)}, "
                    f"but {paths[0].name} has {listed(self.names)}",
                    fix="keep only the tables of one job in the folder, or name one file",
                )

    def read(
        self,
        columns: Mapping[str, str] | None = None,
        *,
        limit: int | None = None,
        row_filter: Callable[[], RowFilter] | None = None,
    ) -> Table:
        """Read and concatenate the files, inferring a missing `step` column from their names if possible."""
        tables: list[Table] = []
        left = limit
        for file in self._files:
            tables.append(file.read(columns, limit=left))
            left = left and left - tables[-1].num_rows
            if left == 0:
                break
        joined = {name: _concat_column(tables, name) for name in tables[0].columns}
        steps = [step_of(each.path) for each in tables]
        if "step" in (columns or ()) and not tables[0].has("step") and all(steps):
            joined["step"] = np.repeat(np.array(steps, dtype=np.int64), [each.num_rows for each in tables])
        if "trajectory_id" in joined and _repeats_ids(tables):
            joined["trajectory_id"] = [
                name and f"{each.path.name}:{name}"
                for each in tables
                for name in each.columns["trajectory_id"]
            ]
        rows = np.arange(sum(each.num_rows for each in tables))
        table = replace(
            tables[0], path=self._folder, columns=joined, lines=Lines(rows, cache(lambda: _lines(tables)))
        )
        if row_filter is None:
            return table
        return table.take(rows[np.broadcast_to(row_filter()(cast(Cells, table.columns)), len(rows))])


def _concat_column(tables: Sequence[Table], name: str) -> Any:
    """Concatenate a column across tables as strings, since its type may differ between files."""
    return pa.concat_arrays([cast(Cells, each.columns).strings(name).cast(pa.string()) for each in tables])


def _repeats_ids(tables: Sequence[Table]) -> bool:
    """Return whether any trajectory id occurs in more than one file."""
    ids = [each.codes("trajectory_id")[0] for each in tables]
    return len({name for names in ids for name in names}) < sum(map(len, ids))


def _lines(tables: Sequence[Table]) -> list[int]:
    lines: list[int] = []
    for table in tables:
        for number in table.lines:
            line = _Line(number)
            line.file = table.path.name
            lines.append(line)
    return lines

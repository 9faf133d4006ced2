"""Conversion of dataset rows into tasks, with counts of the rows that are skipped.

Every row is checked. Unusable rows cause a one-line error with their count and the first one's location. With
`skip_bad_rows`, they are counted in the summary that the `check` command prints instead.
"""

import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from executor.tasks.datasets.copies import refuse_copies
from executor.tasks.datasets.files import data_files, read_rows
from executor.tasks.datasets.rows import BadRow, LeftOut, Row
from executor.tasks.datasets.splits import task_files
from executor.tasks.tools.private import DATA, hide
from libra.core.errors import Key, UserError
from libra.system.tables.names import folded

_TOTAL: Final = re.compile(r"(?:(?:grand |sub-? ?)?totals?|summe|gesamt|合计|总计|合計)\s*:?", re.IGNORECASE)
_SKIP: Final = Key("workload.environment.skip_bad_rows")
_NUMBER: Final = re.compile(r"[-+(]?[\d.,' ]+[%)]?")


@dataclass(frozen=True, slots=True)
class Loaded[T]:
    """The items loaded from a dataset, with statistics on skipped rows.

    Attributes:
        items: The converted rows, in order.
        left_out: The number of skipped rows, by reason.
        first_bad: The location and error of the first unusable row.
        with_repeats: The items including duplicates, or empty if there are no duplicates.
    """

    name: str
    items: tuple[T, ...]
    num_rows: int
    left_out: Mapping[str, int]
    first_bad: str = ""
    with_repeats: tuple[T, ...] = ()

    @property
    def summary(self) -> str:
        """A one-line summary, such as `train.parquet: 1,200 rows, 1,000 tasks; left out: 200 repeated`."""
        left_out = ", ".join(f"{count:,} {reason}" for reason, count in self.left_out.items())
        return (
            f"{self.name}: {self.num_rows:,} rows, {len(self.items):,} tasks"
            + (f"; left out: {left_out}" if left_out else "")
            + (f"; the first unusable row is {self.first_bad}" if self.first_bad else "")
        )


def load[T](
    path: str | Path,
    make: Callable[[Row], T],
    *,
    key: Callable[[T], Hashable] | None = None,
    skip_bad_rows: bool = False,
) -> Loaded[T]:
    """Read the dataset at `path` and convert each row with `make`, as `collect` does.

    A folder's held-out (test or validation) files are skipped, unless it has no others.

    Raises:
        UserError: If the data is unreadable, or `collect` rejects it.
    """
    hide(DATA, [path, *data_files(Path(path))])
    refuse_copies(files := task_files(Path(path)))
    rows = (row for file in files for row in read_rows(file))
    return collect(str(path), rows, make, key=key, skip_bad_rows=skip_bad_rows)


def collect[T](
    name: str,
    rows: Iterable[tuple[str, Row | BadRow]],
    make: Callable[[Row], T],
    *,
    key: Callable[[T], Hashable] | None = None,
    skip_bad_rows: bool = False,
) -> Loaded[T]:
    """Convert rows to items with `make`, removing duplicates and counting skipped rows.

    Args:
        make: Converts a row. It raises `BadRow` for an unusable row, or `LeftOut` to filter a row out.
        key: Gives an item's deduplication key. Only the first item per key is kept. Later items are counted
            as "repeated" if equal to the first, or else as "contradictory".

    Raises:
        UserError: If a row is unusable and `skip_bad_rows` is false, or if no item remains.
    """
    items: list[T] = []
    every: list[T] = []
    left_out: Counter[str] = Counter()
    seen: dict[Hashable, T] = {}
    num_rows = 0
    first_bad: UserError | None = None
    for place, row in rows:
        num_rows += 1
        try:
            if isinstance(row, BadRow):
                raise row
            _skip_header_or_totals(row)
            item = make(row)
        except BadRow as error:
            left_out["unusable"] += 1
            first_bad = first_bad or UserError(error.args, place=place)
            continue
        except LeftOut as reason:
            left_out[str(reason)] += 1
            continue
        if key is not None:
            first = seen.setdefault(key(item), item)
            is_equal = first is item or first == item
            every.append(first if is_equal else item)
            if first is not item:
                left_out["repeated" if is_equal else "contradictory"] += 1
                continue
        items.append(item)
    if first_bad and not (skip_bad_rows and items):
        remedy = ("fix them, or set ", _SKIP, ": true") if items else "name a data set with these columns"
        count = left_out["unusable"]
        raise UserError(first_bad, fix=(f"{count:,} of {num_rows:,} rows cannot be used: ", remedy))
    if not items:
        reasons = ", ".join(f"{count:,} {reason}" for reason, count in left_out.items())
        raise UserError(
            f"has no task ({reasons or 'no row'}); use a data set with at least one usable row", place=name
        )
    with_repeats = tuple(every) if len(every) > len(items) else ()
    return Loaded(name, tuple(items), num_rows, dict(left_out), str(first_bad or ""), with_repeats)


def _skip_header_or_totals(row: Row) -> None:
    """Raise `LeftOut` for a repeated header or a totals row, as found in spreadsheets and concatenated files."""
    if row.container != "delimited":
        return
    cells = ((name, cell) for name, cell in row.values.items() if cell is not None and cell != "")
    name, first = next(cells, ("", None))
    if not isinstance(first, str) or len(first) > len(name) + 16:
        return
    if folded(first.lstrip("\ufeff").strip('"')) == folded(name):
        if all(isinstance(cell, str) and folded(cell) == folded(other) for other, cell in cells):
            raise LeftOut("repeated headers")
    elif (
        len(row.values) > 1
        and _TOTAL.fullmatch(first.strip())
        and all(_NUMBER.fullmatch(str(cell)) for _, cell in cells)
    ):
        raise LeftOut("total rows")

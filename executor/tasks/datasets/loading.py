"""Conversion of dataset rows into tasks, with counts of the rows that are skipped.

Every row is checked. Unusable rows cause a one-line error with their count and the first one's location. With
`skip_bad_rows`, they are counted in the summary that the `check` command prints instead.

Rows stream from a data file or a folder of shards, in any format of `libra.system.tables`. Files of any size are
read in bounded memory. An unreadable row is yielded as a `BadRow` with its location, so that later rows are still
read.
"""

import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from executor.tasks.datasets.rows import BadRow, LeftOut, Row
from executor.tasks.tools.private import DATA, hide
from libra.core.errors import Key, UserError
from libra.core.findings import Finding
from libra.system.tables import streams
from libra.system.tables.folders import data_files, training_files
from libra.system.tables.names import folded, items_of
from libra.system.tables.streams import data_suffix

if TYPE_CHECKING:
    from libra.system.tables.reader import TableFile

_TOTAL: Final = re.compile(r"(?:(?:grand |sub-? ?)?totals?|summe|gesamt|合计|总计|合計)\s*:?", re.IGNORECASE)
_SKIP: Final = Key("workload.environment.skip_bad_rows")
_NUMBER: Final = re.compile(r"[-+(]?[\d.,' ]+[%)]?")

_INDEX_COLUMNS: Final = ("Unnamed: 0", "__index_level_0__")
"""The columns that pandas adds when it saves a table."""

_USUAL_COLUMNS: Final = ("prompt", "messages", "question", "problem", "answer", "ground_truth", "solution")
"""Common column names, used to find a CSV header that follows a title line."""

UNUSED_ROWS: Final = "unused_rows"
"""The code of the note that some of a data set's rows give no task."""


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
    def summary(self) -> Finding:
        """A one-line summary, such as `train.parquet: 1,200 rows, 1,000 tasks; left out: 200 repeated`."""
        left_out = ", ".join(f"{count:,} {reason}" for reason, count in self.left_out.items())
        text = (
            f"{self.name}: {self.num_rows:,} rows, {len(self.items):,} tasks"
            + (f"; left out: {left_out}" if left_out else "")
            + (f"; the first unusable row is {self.first_bad}" if self.first_bad else "")
        )
        return Finding.note(UNUSED_ROWS, text) if left_out else Finding.detail("data_summary", text)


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
    _refuse_copies(files := training_files(Path(path)))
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


def _refuse_copies(files: Sequence[Path]) -> None:
    """Raise `UserError` if a dataset is there twice, meaning that most of a file's rows recur in another format."""
    formats = {file: data_suffix(file) + ".gz" * (file.suffix.lower() == ".gz") for file in files}
    if len(set(formats.values())) < 2:
        return
    first_in: dict[int, Path] = {}
    for file in sorted(files, key=lambda file: -file.stat().st_size):
        rows = [hash(frozenset(_texts(row))) for _, row in _open_table(file).records()]
        sources = Counter(first_in.setdefault(row, file) for row in rows)
        copied = Counter(
            {other: count for other, count in sources.items() if formats[other] != formats[file]}
        )
        if 2 * copied.total() > len(rows):
            other = copied.most_common(1)[0][0]
            raise UserError(
                f"{copied.total():,} of its {len(rows):,} rows are also in {other.name} or its shards",
                place=file,
                fix=f"remove one of the two, or name only one format, as in {file.parent / f'*{formats[other]}'}",
            )


def _texts(value: Any) -> Iterator[str]:
    """Yield a row's values as normalized text, so that rows compare equal across file formats."""
    if isinstance(value, dict):
        value = [each for key, each in dict[str, Any](value).items() if key not in _INDEX_COLUMNS]
    if isinstance(value, list):
        for each in items_of(value):
            yield from _texts(each)
    elif value is not None and (text := str(value).strip()):
        yield text.removesuffix(".0").lower()


def read_rows(path: str | Path) -> Iterator[tuple[str, Row | BadRow]]:
    """Yield each row with its 1-based location, such as `train.jsonl:17` or `train.parquet row 17`.

    Raises:
        UserError: If the file is missing or entirely unreadable.
    """
    for file in data_files(Path(path)):
        hide(DATA, [file])
        table = _open_table(file)
        prefix = f"{file}:" if table.unit == "line" else f"{file} {table.unit} "
        for number, value in table.records(decode=False):
            place = f"{prefix}{number}"
            if isinstance(value, streams.Unreadable):
                yield place, BadRow(value.reason)
            elif isinstance(value, dict):
                yield place, Row(value, place, table.container, table.row_type)
            else:
                yield place, BadRow("is not a JSON object")


def _open_table(file: Path) -> "TableFile":
    from libra.system.tables.reader import TableFile  # Arrow is slow to import.

    return TableFile(file, _USUAL_COLUMNS)

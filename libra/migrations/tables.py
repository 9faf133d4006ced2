# pyarrow has no type stubs, so the checks for unknown types are disabled in this file.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportUnknownArgumentType=false
# pyright: reportMissingTypeStubs=false, reportUnknownParameterType=false
"""Converts the tables of an older run record to the current schema, without rewriting its files.

Adding event or action types, fields with a default, enum members, or derived columns or tables needs no code
here and no new version. Renaming or removing one, or changing its type or meaning, needs a new
`SCHEMA_VERSION` and an entry in `UPGRADES` (CONTRIBUTING.md).
"""

import dataclasses
from collections.abc import Callable
from typing import Any, Final, TypeAlias

import numpy as np
import pyarrow as pa

from libra.core.errors import UserError
from libra.system.tables.arrow import to_numbers

OLDEST_VERSION: Final = 8
"""The oldest readable schema version, which the first release wrote."""

Upgrade: TypeAlias = Callable[[str, Any], Any]
"""A function that takes a table name and an Arrow batch, and returns the batch in the next schema version."""

UPGRADES: Final[dict[int, Upgrade]] = {}
"""The function that upgrades each schema version to the next."""


class UnreadableRow(UserError):
    """Raised if a recorded event or action matches none of the current classes."""


def upgrade_batch(table: str, batch: Any, version: int, schema: Any, class_of: Callable[[str], type]) -> Any:
    """Upgrade a record batch stored under schema `version` to exactly the columns of `schema`.

    A missing event or action field gets its default, and a missing derived column is null. `class_of`
    returns the event or action class of a name.

    Raises:
        UnreadableRow: If a row's type is unknown, or a missing field has no default.
    """
    for older in sorted(UPGRADES):
        if older >= version:
            batch = UPGRADES[older](table, batch)
    stored = dict(zip(batch.schema.names, batch.columns, strict=True))
    columns = {
        field.name: stored[field.name] if field.name in stored else pa.nulls(batch.num_rows, field.type)
        for field in schema
    }
    if table in ("events", "actions"):
        _fill_defaults(columns, class_of)
    return pa.RecordBatch.from_pydict(columns)


def _fill_defaults(columns: dict[str, Any], class_of: Callable[[str], type]) -> None:
    """Fill in default values for event or action fields that an older record did not store.

    Classes share a column for fields of the same name, so a missing field may have a column that is null in
    its class's rows.
    """
    types = columns["type"]
    codes = to_numbers(types.indices)
    for code, name in enumerate(types.dictionary.to_pylist()):
        rows = np.flatnonzero(codes == code)
        if not len(rows):
            continue
        for field in dataclasses.fields(class_of(name)):
            column = columns.get(field.name)
            if column is None or column[int(rows[0])].is_valid:
                continue
            values, default = column.to_pylist(), _default(name, field)
            for row in rows.tolist():
                if values[row] is None:
                    values[row] = default
            columns[field.name] = pa.array(values, column.type, from_pandas=False)


def _default(type_name: str, field: dataclasses.Field[Any]) -> Any:
    if field.default is not dataclasses.MISSING:
        return field.default
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    raise UnreadableRow(
        f"{type_name}.{field.name} is not recorded and has no default; use the version of Libra that wrote it"
    )

# pyarrow ships no types: what comes out of it is unknown to the type checker in this file.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportUnknownArgumentType=false
# pyright: reportMissingTypeStubs=false, reportUnknownParameterType=false
"""Converts the tables of an older run record to today's schema, in memory. Files are never rewritten.

Additions need no code here and no new version: event and action types, fields with a default, enum members, and
derived columns and tables. Renaming or removing one of these, or changing its type or meaning, needs a new
`SCHEMA_VERSION` and an entry in `UPGRADES` (CONTRIBUTING.md).
"""

import dataclasses
from collections.abc import Callable
from typing import Any, Final, TypeAlias

import numpy as np
import pyarrow as pa

from libra.core.errors import UserError
from libra.record.schema import ACTION_TYPES, EVENT_TYPES, SCHEMA_VERSION

OLDEST_VERSION: Final = 8
"""The version of the first release."""

Upgrade: TypeAlias = Callable[[str, Any], Any]
"""Takes a table's name and an Arrow record batch of it, and returns the batch as the next version stores it."""

UPGRADES: Final[dict[int, Upgrade]] = {}
"""The conversion from each version to the next."""

_CLASSES: Final = {cls.__name__: cls for cls in (*EVENT_TYPES, *ACTION_TYPES)}


class UnreadableRow(UserError):
    """A recorded event or action fits none of today's classes."""


def recorded_class(name: str) -> type:
    """Return the event or action class that a record calls `name`. Raises UserError."""
    if name not in _CLASSES:
        raise UnreadableRow(
            f"unknown event or action {name!r}; upgrade Libra to the version that recorded it"
        )
    return _CLASSES[name]


def upgrade_batch(table: str, batch: Any, version: int, schema: Any) -> Any:
    """Return a batch that was stored as `version` with exactly the columns of `schema`.

    A missing field of an event or action gets its default. A missing derived column is null. Raises UserError.
    """
    for older in range(version, SCHEMA_VERSION):
        if older in UPGRADES:
            batch = UPGRADES[older](table, batch)
    stored = dict(zip(batch.schema.names, batch.columns, strict=True))
    columns = {
        field.name: stored[field.name] if field.name in stored else pa.nulls(batch.num_rows, field.type)
        for field in schema
    }
    if table in ("events", "actions"):
        _fill_defaults(columns)
    return pa.RecordBatch.from_pydict(columns)


def _fill_defaults(columns: dict[str, Any]) -> None:
    """Types share columns by field name, so a new field may have a stored column that is null for its type."""
    types = columns["type"]
    codes = types.indices.to_numpy(zero_copy_only=False)
    for code, name in enumerate(types.dictionary.to_pylist()):
        rows = np.flatnonzero(codes == code)
        if not len(rows):
            continue
        for field in dataclasses.fields(recorded_class(name)):
            column = columns[field.name]
            if column[int(rows[0])].is_valid:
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

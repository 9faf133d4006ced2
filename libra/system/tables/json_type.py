"""Decodes Arrow's JSON type, at any depth of a Parquet column.

Hugging Face's `datasets` chooses this type by itself for values of mixed types, and for objects whose keys differ.
Types are told apart by their attributes, because Arrow is slow to import.
"""

from typing import Any, cast

from libra.system.tables.streams import bounded_json


def is_json(kind: Any) -> bool:
    """Return whether an Arrow type is the JSON type."""
    return getattr(kind, "extension_name", "") == "arrow.json"


def has_json(kind: Any) -> bool:
    """Return whether an Arrow type is the JSON type, or contains it."""
    return is_json(kind) or any(has_json(kind.field(i).type) for i in range(kind.num_fields))


def type_inside(kind: Any, key: str | None = None) -> Any:
    """Return the Arrow type of a struct's field `key` or of a list's items, or None if it has none.

    Whatever lies inside a JSON value counts as JSON.
    """
    if is_json(kind):
        return kind
    if key is None:
        return getattr(kind, "value_type", None)
    return kind.field(key).type if key in getattr(kind, "names", ()) else None


def with_json_decoded(value: Any, kind: Any) -> Any:
    """Return a value of the Arrow type `kind`, with each part of the JSON type parsed.

    Raises:
        ValueError: If such a part is not JSON.
        RecursionError: If it nests too deeply.
    """
    if isinstance(value, str):
        return bounded_json(value) if is_json(kind) else value
    if kind is None or not has_json(kind):
        return value
    if isinstance(value, dict):
        fields = cast(dict[str, Any], value).items()
        return {key: with_json_decoded(each, type_inside(kind, key)) for key, each in fields}
    if isinstance(value, list):
        return [with_json_decoded(each, type_inside(kind)) for each in cast(list[Any], value)]
    return value

"""Unpacking of log lines that store a batch of rollouts as parallel lists, as ms-swift does per step."""

from collections.abc import Mapping
from typing import Any, cast

from libra.system.tables.names import items_of, value_at
from libra.workloads.formats.messages import is_message
from libra.workloads.formats.rollouts.fields import COMPLETION_FIELDS


def rows_of_batch(record: Any, mapping: Mapping[str, str]) -> list[dict[str, Any]] | None:
    """Split a batched record into one row per rollout, or return None if it is not a batch.

    A record is a batch if its completions are a list of texts or conversations and another field has the same
    length.
    """
    names = [mapping[key] for key in ("output", "generated", "dialogue") if key in mapping]
    values = (value_at(record, name) for name in names or COMPLETION_FIELDS["output"])
    outputs = items_of(next((each for each in values if each is not None), None))
    if not outputs or is_message(outputs[0]) or not all(map(_is_completion, outputs)):
        return None
    fields = cast(dict[str, Any], record)
    listed = {key for key, value in fields.items() if len(items_of(value)) == len(outputs)}
    # Exclude a prompt that is a message list and happens to have the same length.
    listed = {key for key in listed if not is_message(fields[key][0])}
    if len(listed) < 2:
        return None
    return [
        {key: value[index] if key in listed else value for key, value in fields.items()}
        for index in range(len(outputs))
    ]


def _is_completion(value: Any) -> bool:
    if isinstance(value, str):
        return not value.startswith('{"role"')  # A message may be stored as JSON.
    return isinstance(value, list) and all(map(is_message, items_of(value)))

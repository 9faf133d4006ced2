"""Unpacks a line that holds several rollouts, with a list in each field, as ms-swift saves a whole step."""

from collections.abc import Mapping
from typing import Any, cast

from libra.system.tables.names import items_of, value_at
from libra.workloads.formats._rollouts.fields import COMPLETION_FIELDS
from libra.workloads.formats.messages import is_message


def rows_of_batch(record: Any, mapping: Mapping[str, str]) -> list[dict[str, Any]] | None:
    """Return a row for each rollout of a record, or None if it holds just one.

    Its completions are then a list of texts or of conversations, and some other field has as many entries.
    """
    names = [mapping[key] for key in ("output", "generated", "dialogue") if key in mapping]
    values = (value_at(record, name) for name in names or COMPLETION_FIELDS["output"])
    outputs = items_of(next((each for each in values if each is not None), None))
    if not outputs or is_message(outputs[0]) or not all(map(_is_completion, outputs)):
        return None
    fields = cast(dict[str, Any], record)
    listed = {key for key, value in fields.items() if len(items_of(value)) == len(outputs)}
    # A prompt may be a conversation with as many messages.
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

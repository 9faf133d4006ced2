"""Cost model settings that record the source of their default values.

`sourced` declares such a setting, and `stamped_values` lists them. The source is stored in the same dataclass
field as the default, so the two stay together. An overridden value is reported as such.
"""

import dataclasses
from dataclasses import dataclass
from typing import Any


def sourced(default: Any, source: str) -> Any:
    """Return a dataclass field that records the source of its default value in its metadata."""
    return dataclasses.field(default=default, metadata={"source": source})


@dataclass(frozen=True, slots=True)
class StampedValue:
    """A cost model setting's dotted name, its value, and the source of that value."""

    name: str
    value: Any
    source: str


def stamped_values(config: Any, prefix: str = "") -> list[StampedValue]:
    """List the name, value and source of each setting in a cost config that records its source.

    Nested dataclasses are included, in field order. Fields not declared with `sourced` are skipped.
    """
    found: list[StampedValue] = []
    for field in dataclasses.fields(config):
        name, value = f"{prefix}{field.name}", getattr(config, field.name)
        if dataclasses.is_dataclass(value):
            found += stamped_values(value, f"{name}.")
        elif "source" in field.metadata:
            source = str(field.metadata["source"])
            if value != field.default:
                source = f"set by the experiment; the default is {field.default} ({source})"
            found.append(StampedValue(name, value, source))
    return found

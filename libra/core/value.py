"""A dataclass decorator that leaves immutability to the type checker, for speed.

A run creates several hundred thousand events and actions. A `frozen=True` dataclass assigns each field
through `object.__setattr__`, which makes construction about three times slower. `@value` instead builds a
slotted dataclass with a plain `__init__`. Assigning to a field is still a pyright error, as
`tests/unit/libra/core/test_vocabulary.py` verifies.
"""

from dataclasses import dataclass
from typing import dataclass_transform


@dataclass_transform(frozen_default=True)
def value[T](cls: type[T]) -> type[T]:
    """Turn a class into a slotted dataclass that only the type checker treats as frozen."""
    return dataclass(slots=True)(cls)

"""The two limits of asynchronous training: how much work starts ahead, and how old a trained token may be."""

from collections.abc import Mapping
from math import floor
from typing import Any, Final

AHEAD: Final = "max_batches_ahead"
AGE: Final = "max_head_offpolicyness"
NO_AGE_LIMIT: Final = 1_000_000
"""The age limit that stands for none, since policies take an integer."""
_ROUNDING: Final = 1e-9


def batches_ahead(config: Any) -> float:
    """Return the work ahead of an experiment or of a policy's config, which may predate `max_batches_ahead`."""
    given: float | None = getattr(config, AHEAD, None)
    return config.max_head_offpolicyness if given is None else given


def stored_batches_ahead(config: Mapping[str, Any]) -> float:
    """Return the work ahead of a stored configuration."""
    given: float | None = config.get(AHEAD)
    return config.get(AGE, 0) if given is None else given


def groups_ahead(batches: float, groups_per_step: int) -> int:
    """Return the whole groups in so many batches. 0.29 of 100 groups are 29, although the product is less."""
    return floor(batches * groups_per_step + _ROUNDING)


def describe_limits(ahead: float, age: int) -> str:
    """Return both limits in words."""
    return in_words(limits_label(ahead, age))


def limits_label(ahead: float, age: int) -> str:
    """Return the label of both limits in a result's frame. Programs select rows by it, so its words are fixed."""
    limit = "no age limit" if age >= NO_AGE_LIMIT else f"age limit {age:,}"
    return f"{ahead:g} {'batch' if ahead == 1 else 'batches'} ahead, {limit}"


def in_words(label: str) -> str:
    """Return a label that may include `limits_label` as messages show it."""
    return label.replace("age limit", "staleness bound")


def plain_number(batches: float) -> float:
    """Return a whole number of batches as an integer, which prints without a point."""
    return int(batches) if batches == int(batches) else batches

"""Helpers for two async RL limits: how far rollout may run ahead, and how stale trained tokens may be."""

from collections.abc import Mapping
from dataclasses import replace
from math import floor
from typing import Any, Final

from libra.core.events import EnvironmentPrepared, Event, TrajectoryStarted

AHEAD: Final = "max_batches_ahead"
AGE: Final = "max_head_offpolicyness"
NO_AGE_LIMIT: Final = 1_000_000
"""The staleness bound that means "unlimited", since policies require an integer."""
NO_LIMIT_IN_FLIGHT: Final = 1_000_000
"""The number of trajectories in flight, in all or on one replica, that means "unlimited"."""
_ROUNDING_TOLERANCE: Final = 1e-9


def batches_ahead(config: Any) -> float:
    """Return how many batches rollout may run ahead of training, from an experiment or policy config.

    This is `max_batches_ahead`, or `max_head_offpolicyness` if that key is None or absent.
    """
    given: float | None = getattr(config, AHEAD, None)
    return config.max_head_offpolicyness if given is None else given


def stored_batches_ahead(config: Mapping[str, Any]) -> float:
    """Return how many batches rollout may run ahead of training, from a saved config dict."""
    given: float | None = config.get(AHEAD)
    return config.get(AGE, 0) if given is None else given


def groups_ahead(batches: float, groups_per_step: int) -> int:
    """Convert a fractional number of batches to whole prompt groups, rounding down.

    Floating-point error is tolerated, so 0.29 of 100 groups gives 29.
    """
    return floor(batches * groups_per_step + _ROUNDING_TOLERANCE)


def after_hold(event: Event, held_s: float) -> Event:
    """Add `held_s`, a delay caused by an evaluation, to `waited_s` if the event reports an environment's start."""
    if isinstance(event, TrajectoryStarted | EnvironmentPrepared):
        return replace(event, waited_s=event.waited_s + held_s)
    return event


def describe_limits(ahead: float, age: int) -> str:
    """Format the async limits for a message, such as "2 batches ahead, staleness bound 4"."""
    return in_words(limits_label(ahead, age))


def limits_label(ahead: float, age: int) -> str:
    """Format the async limits as a result table's row label, such as "2 batches ahead, age limit 4".

    `age` is the staleness bound. The wording must not change, because programs select rows by this label.
    """
    limit = "no age limit" if age >= NO_AGE_LIMIT else f"age limit {age:,}"
    return f"{ahead:g} {'batch' if ahead == 1 else 'batches'} ahead, {limit}"


def in_words(label: str) -> str:
    """Reword a result table's row label for display, replacing "age limit" with "staleness bound"."""
    return label.replace("age limit", "staleness bound")


def plain_number(batches: float) -> float:
    """Convert a whole number to int, so that it prints without a decimal point."""
    return int(batches) if batches == int(batches) else batches

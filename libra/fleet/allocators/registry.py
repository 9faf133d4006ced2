"""The registry of GPU allocators, by name."""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from libra.core.errors import UserError
from libra.fleet.allocators.baselines import (
    GapRatio,
    GapRatioConfig,
    RoundRobin,
    RoundRobinConfig,
    StaticSplit,
    StaticSplitConfig,
)
from libra.fleet.allocators.fair_share import FairShare, FairShareConfig
from libra.fleet.view import Allocator


class AllocatorEntry(NamedTuple):
    """An allocator class paired with its config class."""

    allocator: Callable[[Any], Allocator]
    config: type[Any]


ALLOCATORS: Final[Mapping[str, AllocatorEntry]] = {
    "fair_share": AllocatorEntry(FairShare, FairShareConfig),
    "gap_ratio": AllocatorEntry(GapRatio, GapRatioConfig),
    "round_robin": AllocatorEntry(RoundRobin, RoundRobinConfig),
    "static_split": AllocatorEntry(StaticSplit, StaticSplitConfig),
}
DEFAULT_ALLOCATOR: Final = "fair_share"


def make_allocator(kind: str = DEFAULT_ALLOCATOR, **options: object) -> Allocator:
    """Create the allocator named `kind`, with `options` as its config fields.

    Raises:
        UserError: If the kind, an option or a value is invalid.
    """
    entry = ALLOCATORS.get(kind)
    if entry is None:
        raise UserError(f"allocator {kind!r}: must be one of {', '.join(ALLOCATORS)}")
    known = [field.name for field in dataclasses.fields(entry.config)]
    for name in options:
        if name not in known:
            raise UserError(f"allocator {kind}: has no option {name!r}; it has {', '.join(known) or 'none'}")
    try:
        return entry.allocator(entry.config(**options))
    except ValueError as error:
        raise UserError(f"allocator {kind}: {error}") from None

"""The registry of GPU allocators, by name."""

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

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
    """Create the allocator named `kind`, with `options` as its config fields. `resolve_fleet` validates both."""
    entry = ALLOCATORS[kind]
    return entry.allocator(entry.config(**options))

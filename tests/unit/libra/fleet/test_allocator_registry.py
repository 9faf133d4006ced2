"""Allocators by name; what is wrong is said in one line."""

import pytest

from libra.core.errors import UserError
from libra.fleet.allocators.fair_share import FairShare
from libra.fleet.allocators.registry import make_allocator


def test_ours_is_the_default() -> None:
    """With its own options."""
    assert isinstance(make_allocator(), FairShare)
    assert isinstance(make_allocator("fair_share", turn_s=600.0), FairShare)


@pytest.mark.parametrize(
    ("kind", "options", "message"),
    [
        (
            "fairest",
            {},
            "allocator 'fairest': must be one of fair_share, gap_ratio, round_robin, static_split",
        ),
        ("fair_share", {"hold": 3}, "has no option 'hold'; it has min_hold_s, turn_s, priority_level_s"),
        ("static_split", {"turn_s": 3}, "has no option 'turn_s'; it has none"),
        ("fair_share", {"min_hold_s": 0.0}, "fair_share: min_hold_s: 0.0 must be above 0"),
        ("fair_share", {"turn_s": 10.0}, "turn_s: 10.0 must be at least min_hold_s, 20.0"),
        ("fair_share", {"priority_level_s": -1.0}, "priority_level_s: -1.0 must be at least 0"),
        ("gap_ratio", {"min_gap": 1.0}, "min_gap must lie in [0, 1), got 1.0"),
        ("round_robin", {"turn_s": 0.0}, "turn_s must be positive, got 0.0"),
    ],
)
def test_what_is_wrong_is_named(kind: str, options: dict[str, object], message: str) -> None:
    """Kind, option or value."""
    with pytest.raises(UserError) as refused:
        make_allocator(kind, **options)
    assert message in str(refused.value)

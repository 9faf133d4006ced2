"""Allocators by name; what is wrong is said in one line."""

import pytest

from libra.config.reading.tree import Document
from libra.core.errors import UserError
from libra.fleet.allocators.fair_share import FairShare
from libra.fleet.allocators.registry import make_allocator
from libra.job.fleet import resolve_fleet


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
            "fleet.allocator: no kind 'fairest'; known: fair_share, gap_ratio, round_robin, static_split",
        ),
        (
            "fair_share",
            {"hold": 3},
            "fleet.allocator.hold: unknown key; known keys: min_hold_s, turn_s, priority_level_s",
        ),
        ("static_split", {"turn_s": 3}, "fleet.allocator.turn_s: unknown key"),
        ("fair_share", {"min_hold_s": 0.0}, "fleet.allocator.min_hold_s: 0.0 must be above 0"),
        ("fair_share", {"turn_s": 10.0}, "turn_s: 10.0 must be at least min_hold_s, 20.0"),
        ("fair_share", {"priority_level_s": -1.0}, "priority_level_s: -1.0 must be at least 0"),
        ("gap_ratio", {"min_gap": 1.0}, "min_gap must lie in [0, 1), got 1.0"),
        ("round_robin", {"turn_s": 0.0}, "turn_s must be positive, got 0.0"),
    ],
)
def test_what_is_wrong_is_named(kind: str, options: dict[str, object], message: str) -> None:
    """Kind, option or value."""
    pipelines = {"a": {"experiment": {}, "rollout": 0}}
    fleet = {"gpus_per_node": 1, "allocator": {"kind": kind, **options}, "pipelines": pipelines}
    with pytest.raises(UserError) as refused:
        resolve_fleet(Document({"name": "one", "fleet": fleet}))
    assert message in str(refused.value)

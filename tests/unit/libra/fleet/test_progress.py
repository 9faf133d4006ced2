"""Progress of rollout code, as the pool hears it."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from libra.core.errors import UserError
from libra.fleet.demand import Demand
from libra.fleet.events import DemandClosed, ProgressReported
from libra.fleet.progress import Progress, Reports, StreamKey, read_report

TRAIN = StreamKey()

A, B = StreamKey("train", "a"), StreamKey("train", "b")


def told(reports: Reports) -> list[tuple[int, int] | str]:
    """(completed, target) of each report."""
    return [(one.completed, one.target) if isinstance(one, ProgressReported) else "closed" for one in reports]


def test_a_report_comes_every_two_percent() -> None:
    """Of 100 groups with 4 samples each: the first, then every second."""
    progress = Progress("p", n_samples=4)
    assert told(progress.begin(TRAIN, 0, 100)) == [(0, 400)]
    assert told(progress.bump(TRAIN)) == []
    assert told(progress.bump(TRAIN)) == [(8, 400)]
    assert [len(progress.bump(TRAIN)) for _ in range(98)] == [0, 1] * 49


def test_a_new_batch_is_always_told() -> None:
    progress = Progress("p", 1)
    progress.begin(TRAIN, 0, 100)
    assert told(progress.begin(TRAIN, 1, 100)) == [(0, 100)]


def test_streams_are_added_up_and_overshoot_is_cut() -> None:
    progress = Progress("p", 1)
    progress.begin(A, 0, 100, 80)
    assert told(progress.begin(B, 0, 100, 20)) == [(100, 200)]
    assert told(progress.bump(A, 70)) == [(120, 200)]
    assert progress.collected == 170


def test_when_a_stream_ends_what_the_rest_lacks_is_what_is_missing() -> None:
    """The last one closes the demand; ending it again, or counting on, says nothing."""
    progress = Progress("p", 1)
    progress.begin(A, 3, 100, 80)
    progress.begin(B, 3, 100, 20)
    ((completed, target),) = told(progress.end(A))
    assert (target - completed, progress.collected) == (80, 20)
    assert progress.end(B) == (DemandClosed("p", 3),)
    assert progress.end(B) == progress.bump(B) == ()


def test_what_the_pool_could_not_use_is_refused() -> None:
    progress = Progress("p", 1)
    with pytest.raises(UserError, match="progress of p: 0 of 0 groups; the target must be above 0"):
        progress.begin(TRAIN, 0, 0)
    progress.begin(A, 0, 10)
    with pytest.raises(UserError, match="with and without an adapter"):
        progress.begin(TRAIN, 0, 10)
    progress.end(A)
    with pytest.raises(UserError, match="rollout_id must increase: got 0 after 0"):
        progress.begin(A, 0, 10)


@pytest.mark.parametrize(
    ("report", "problem"),
    [
        ({"step_target_trajectories": 4}, "metrics.completed: None"),
        ({"step_target_trajectories": 4, "metrics": {"completed": -1}}, "metrics.completed: -1"),
        (
            {"step_target_trajectories": 4, "metrics": {"completed": 1, "remaining": 3}},
            "remaining is not read",
        ),
        ({"step_target_trajectories": 0, "metrics": {"completed": 0}}, "step_target_trajectories: 0"),
        ({"metrics": {"completed": 0}}, "step_target_trajectories: None"),
    ],
)
def test_reports_of_other_control_planes_are_checked(report: dict[str, Any], problem: str) -> None:
    with pytest.raises(UserError, match=f"progress of p: {problem}"):
        read_report("p", 0, report)


@pytest.mark.parametrize(("completed", "remaining"), [(30, 70), (100, 0), (150, 0)])
def test_what_remains_of_a_report(completed: int, remaining: int) -> None:
    """Nothing has been reported at first: all of it."""
    demand = Demand()
    demand.open(0, 800, 1.0)
    assert demand.remaining == 800
    report = read_report("p", 0, {"step_target_trajectories": 100, "metrics": {"completed": completed}}, 8)
    demand.report(0, report.completed, report.target)
    assert demand.remaining == 8 * remaining


Step = tuple[str, StreamKey, int]
STEPS = st.lists(st.tuples(st.sampled_from("bnce"), st.sampled_from([A, B]), st.integers(1, 9)), max_size=30)


@settings(deadline=None)  # cores are shared
@given(STEPS, st.randoms(use_true_random=False))
def test_the_pool_knows_what_is_missing_whatever_order_it_hears_in(steps: list[Step], random: Any) -> None:
    """b, n: a batch begins in this rollout or the next; c: groups come; e: a stream ends. Each report may come twice,
    and an old one again at any time.
    """
    progress, demand = Progress("p", 2), Demand()
    open_streams: dict[StreamKey, list[int]] = {}
    rollout_id, heard = 0, list[ProgressReported | DemandClosed]()
    for what, key, size in steps:
        if what in "bn":
            rollout_id += what == "n" or not open_streams
            open_streams[key] = [size, 0]
            reports = progress.begin(key, rollout_id, size)
        elif what == "c":
            reports = progress.bump(key, size)
            if key in open_streams:
                open_streams[key][1] += size
        else:
            reports = progress.end(key)
            open_streams.pop(key, None)
        heard += reports
        for one in [*reports, *random.choices(heard, k=min(2, len(heard)))]:
            if isinstance(one, ProgressReported):
                demand.report(one.rollout_id, one.completed, one.target)
            else:
                demand.close(one.rollout_id)
        missing = 2 * sum(max(0, target - collected) for target, collected in open_streams.values())
        assert demand.is_open == bool(open_streams)
        assert abs(demand.remaining - missing) <= demand.target / 50

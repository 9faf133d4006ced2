"""What a tool's wait can hide: by hand, before and after there is evidence, and however many tools there are."""

import hypothesis.strategies as st
import numpy as np
import pytest
from hypothesis import given

from libra.policies.prediction.predictor import MAX_TOOLS
from libra.policies.prediction.tool_waits import ToolWaits


def beyond(waits: ToolWaits, tool: str, *work_s: float) -> list[float]:
    return waits.beyond(tool, np.array(work_s)).tolist()


def called(*waits_s: float, tool: str = "sh", times: int = 8) -> ToolWaits:
    known = ToolWaits()
    for _ in range(times):
        for wait_s in waits_s:
            known.learn(tool, wait_s)
    return known


def test_before_any_call_nothing_is_hidden():
    assert beyond(ToolWaits(), "sh", 0.5, 2.0) == [0.5, 2.0]


def test_what_outlasts_a_call_is_the_mean_over_the_calls_known():
    waits = called(1.0, 3.0)
    assert beyond(waits, "sh", 0.5, 1.0, 2.0, 5.0) == pytest.approx([0.0, 0.0, 0.5, 3.0])


def test_a_tool_that_was_called_too_seldom_is_taken_for_any():
    waits = called(4.0)
    waits.learn("new", 0.0)
    assert beyond(waits, "new", 1.0) == pytest.approx([1 / 9])
    for _ in range(10):
        waits.learn("new", 0.0)
    assert beyond(waits, "new", 1.0) == [1.0]
    assert beyond(waits, "sh", 1.0) == [0.0]


def test_a_tool_without_a_name_is_one_like_others():
    waits = called(100.0)
    for _ in range(8):
        waits.learn("", 0.0)
    assert beyond(waits, "", 5.0) == [5.0]
    assert beyond(waits, "never called", 5.0) == [2.5]


def test_old_calls_are_forgotten():
    waits = called(9.0, times=100)
    for _ in range(64):
        waits.learn("sh", 0.0)
    assert beyond(waits, "sh", 5.0) == [5.0]


def test_memory_is_bounded_whatever_tools_are_called():
    waits = called(3.0)
    for i in range(5 * MAX_TOOLS):
        waits.learn(f"made up {i}", 1.0)
    assert len(waits._by_tool) <= MAX_TOOLS + 1
    assert beyond(waits, "made up last", 2.0) == [1.0]
    assert beyond(waits, "sh", 2.0) == [0.0]


@given(
    st.lists(st.floats(-1e9, 1e9), max_size=100),
    st.lists(st.floats(0.0, 1e6), min_size=1, max_size=5),
)
def test_no_more_is_visible_than_the_work_and_longer_work_is_no_less_visible(calls, work):
    waits = ToolWaits()
    for wait_s in calls:
        waits.learn("sh", wait_s)
    seen = beyond(waits, "sh", *sorted(work))
    assert seen == sorted(seen)
    rounding = 1 + 1e-12
    assert all(0.0 <= part <= whole * rounding for part, whole in zip(seen, sorted(work), strict=True))

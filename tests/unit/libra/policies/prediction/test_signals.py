"""Causal states: outcomes come from exit codes, sizes from tokens, and any text is a tool name."""

import pytest

from libra.core.ids import ToolStatus
from libra.policies.prediction.history import ANY, SignalConfig, Signals


@pytest.mark.parametrize(
    ("tokens", "size"), [(0, "small"), (500, "small"), (501, "medium"), (5000, "medium"), (5001, "large")]
)
def test_a_payload_is_as_large_as_its_tokens(tokens: int, size: str):
    assert Signals(SignalConfig()).state("sh", ToolStatus.SUCCESS, tokens) == ("sh", size, "success")


def test_a_giant_payload_is_large():
    assert Signals(SignalConfig()).state("sh", ToolStatus.SUCCESS, 10**9).payload == "large"


@pytest.mark.parametrize("tool", ["", "a:b", 'quo"te\n', "\N{SNOWMAN}", ANY])
def test_a_tool_may_have_any_name(tool: str):
    assert Signals(SignalConfig()).state(tool, ToolStatus.FAILURE, 1).tool == tool


def test_equal_returns_give_the_identical_state():
    signals = Signals(SignalConfig())
    first, second = (signals.state("sh", ToolStatus.TIMEOUT, n) for n in (1, 2))
    assert first is second


def test_switched_off_parts_tell_nothing_apart():
    signals = Signals(SignalConfig(tool=False, outcome=False, payload=False))
    assert signals.state("sh", ToolStatus.TIMEOUT, 1) is signals.state("ls", ToolStatus.SUCCESS, 10**6)


def test_limits_have_to_rise():
    with pytest.raises(ValueError, match="must increase"):
        SignalConfig(small_tokens=10, large_tokens=9)

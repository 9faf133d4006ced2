"""Warnings about turn tables that are valid, but whose columns probably mean something else."""

from typing import Final

import numpy as np

from libra.workloads.table import Floats, Ints

_MIN_LATER_TURNS: Final = 20
_MAX_SHRINKING_FRACTION: Final = 0.3
"""A context shrinks only when an agent compacts it. A count of new tokens shrinks in about half of the turns."""
_IMPLAUSIBLE_LATENCY_S: Final = 1000.0
_MAX_IMPLAUSIBLE_FRACTION: Final = 0.1


def shrinking_prompt_warnings(prompt_tokens: Ints, first_turn: Ints) -> list[str]:
    """Return a warning if prompts shrink so often that the column probably counts only each turn's new tokens.

    Args:
        first_turn: The index of each trajectory's first turn, followed by the total number of turns.
    """
    growth = np.delete(np.diff(prompt_tokens), first_turn[1:-1] - 1)
    if len(growth) < _MIN_LATER_TURNS or (fraction := np.mean(growth < 0)) <= _MAX_SHRINKING_FRACTION:
        return []
    return [
        f"prompt_tokens shrinks in {fraction:.0%} of the later turns, which are simulated as compacted contexts; if "
        "it counts only a turn's new tokens, add all earlier prompts and outputs of the trajectory to it"
    ]


def latency_unit_warnings(tool_latency_s: Floats) -> list[str]:
    """Return a warning if so many tool calls are very slow that their times are probably in milliseconds."""
    calls = tool_latency_s[tool_latency_s > 0]
    if not len(calls) or (fraction := np.mean(calls > _IMPLAUSIBLE_LATENCY_S)) <= _MAX_IMPLAUSIBLE_FRACTION:
        return []
    return [
        f"tool_latency_s is over {_IMPLAUSIBLE_LATENCY_S:,.0f} seconds in {fraction:.0%} of the tool calls; if the "
        "column is in milliseconds, divide it by 1,000"
    ]

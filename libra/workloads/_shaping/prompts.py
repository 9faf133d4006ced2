"""A check that a table's `prompt_tokens` column counts each turn's whole context."""

from typing import Final

import numpy as np

from libra.workloads.table import Ints

_MIN_LATER_TURNS: Final = 20
_MAX_SHRINKING_FRACTION: Final = 0.3
"""A context shrinks only when an agent compacts it. A count of new tokens shrinks in about half of the turns."""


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

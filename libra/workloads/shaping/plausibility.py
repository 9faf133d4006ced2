"""Refuses a turn table whose `prompt_tokens` probably counts something else."""

from typing import Final

import numpy as np

from libra.system.tables.table import Table
from libra.workloads.formats.trace import MAPPING_HINT
from libra.workloads.table import Ints

_MIN_LATER_TURNS: Final = 20
_MAX_SHRINKING_FRACTION: Final = 0.3
"""A context shrinks only when an agent compacts it. A count of new tokens shrinks in about half of the turns."""


def check_growing_prompts(table: Table, rows: Ints, prompt_tokens: Ints, first_turn: Ints) -> None:
    """Raise `UserError` if prompts shrink so often that the column probably counts only each turn's new tokens.

    Args:
        rows: Each turn's row in the table.
        first_turn: The index of each trajectory's first turn, followed by the total number of turns.
    """
    later = np.delete(np.arange(len(rows)), first_turn[:-1])
    shrinks = prompt_tokens[later] < prompt_tokens[later - 1]
    if len(later) >= _MIN_LATER_TURNS and shrinks.mean() > _MAX_SHRINKING_FRACTION:
        raise table.error(
            int(rows[later[shrinks.argmax()]]),
            "prompt_tokens",
            f"the prompt shrinks here, and in {shrinks.mean():.0%} of the later turns",
            (
                "if it counts only new tokens, add the trajectory's earlier prompts and outputs to it; if it is the "
                "whole context, set ",
                MAPPING_HINT,
                f" to {{prompt_tokens: {table.labels.get('prompt_tokens', 'prompt_tokens')}}}",
            ),
        )

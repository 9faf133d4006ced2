"""A three-line summary of a parsed trace, which makes parsing mistakes easy to spot."""

from collections.abc import Sequence

import numpy as np

from libra.workloads._shaping.groups import size_range
from libra.workloads.table import Chunk, Ints, TurnData


def overview(parts: Sequence[Chunk | TurnData]) -> list[str]:
    """Return three summary lines for a trace: group sizes, turn counts and token lengths."""
    parts = [part for part in parts if len(part.group_id)]
    if not parts:
        return []
    sizes = np.unique(np.concatenate([part.group_id for part in parts]), return_counts=True)[1]
    turns = np.concatenate([np.diff(part.first_turn) for part in parts])
    prompts = np.concatenate([part.prompt_tokens[part.first_turn[:-1]] for part in parts])
    outputs = np.concatenate([np.add.reduceat(part.output_tokens, part.first_turn[:-1]) for part in parts])
    return [
        f"groups: {len(sizes):,} of {size_range(sizes)} rollouts, {len(turns):,} in all",
        f"turns: {size_range(turns)} a rollout, {turns.sum():,} in all",
        f"tokens (P50 / P90 / P99 / max): prompt {_percentiles(prompts)}, output {_percentiles(outputs)}",
    ]


def _percentiles(values: Ints) -> str:
    return " / ".join(f"{each:,.0f}" for each in np.percentile(values, (50, 90, 99, 100)))

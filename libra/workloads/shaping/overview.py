"""A short summary of a parsed trace, which makes parsing mistakes easy to spot."""

from collections import Counter
from collections.abc import Sequence
from typing import cast

import numpy as np

from libra.workloads.shaping.groups import size_range
from libra.workloads.shaping.sequences import fork_lengths
from libra.workloads.table import Chunk, Ints, TurnData

_MAX_LISTED_SOURCES = 10


def overview(parts: Sequence[Chunk | TurnData]) -> list[str]:
    """Return lines on a trace's group sizes, turns and token lengths, and on any further sequences and sources."""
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
        *_sequences(parts),
        *_sources(parts, turns, outputs),
    ]


def _sequences(parts: Sequence[Chunk | TurnData]) -> list[str]:
    forks = [lengths for part in parts for lengths in fork_lengths(cast(Chunk, part)).values()]
    if not forks:
        return []
    last_tokens = sum(
        int((part.prompt_tokens + part.output_tokens)[part.first_turn[1:] - 1].sum()) for part in parts
    )
    counts = np.array([1 + len(each) for each in forks])
    line = (
        f"training sequences: {len(forks):,} rollouts have {size_range(counts)}, so the trainer gets "
        f"{1 + sum(map(sum, forks)) / last_tokens:.2f} times the tokens of the last contexts"
    )
    num_overlapping = sum(
        int(np.isfinite(part.overlap_s).sum()) for part in parts if part.overlap_s is not None
    )
    return [
        line,
        *([f"agents: {num_overlapping:,} calls overlap another agent's"] if num_overlapping else []),
    ]


def _sources(parts: Sequence[Chunk | TurnData], turns: Ints, outputs: Ints) -> list[str]:
    names = np.array([name for part in parts for name in part.data_source or [""] * len(part.group_id)])
    counts = Counter[str](names.tolist())
    lines = [
        f"source {name or 'without a name'}: {count:,} rollouts ({count / len(names):.0%}), with "
        f"{turns[names == name].mean():.1f} turns and {outputs[names == name].mean():,.0f} output tokens on average"
        for name, count in counts.most_common(_MAX_LISTED_SOURCES)
    ]
    rest = len(counts) - len(lines)
    return [*lines, *([f"and {rest:,} more sources"] if rest else [])] if any(counts) else []


def _percentiles(values: Ints) -> str:
    return " / ".join(f"{each:,.0f}" for each in np.percentile(values, (50, 90, 99, 100)))

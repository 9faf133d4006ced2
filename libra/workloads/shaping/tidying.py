"""Trace cleanup for any format: removing non-training rollouts and checking train step sizes."""

from dataclasses import replace

import numpy as np

from libra.workloads.formats.trace import AS_WRITTEN, Trace
from libra.workloads.shaping.repairs import Rollouts, surplus, usual_size
from libra.workloads.table import Ints


def contents_of(first_turn: Ints, prompt_tokens: Ints, output_tokens: Ints, prompts: Ints | None) -> Ints:
    """Hash each rollout's prompt id and lengths, for finding duplicates. Collisions are very rare."""
    starts = first_turn[:-1]
    parts = [prompt_tokens[starts], np.add.reduceat(output_tokens, starts), np.diff(first_turn)]
    contents = np.zeros(len(starts), dtype=np.int64) if prompts is None else prompts
    for part in parts:
        contents = contents * 1_000_003 + part  # Overflow is harmless in a hash.
    return contents


def without_surplus(trace: Trace, rollouts: Rollouts, rows: Ints, first_turn: Ints) -> Trace | None:
    """Return the trace without duplicate and validation rollouts, or None if it has none.

    Args:
        rows: Each turn's row in the table.
    """
    is_surplus, reasons, num_passes = surplus(rollouts)
    if not reasons:
        return None
    kept_rows = np.sort(rows[np.repeat(~is_surplus, np.diff(first_turn))])
    return replace(
        trace,
        table=trace.table.take(kept_rows),
        groups=None if trace.groups is None else trace.groups[~is_surplus],
        num_passes=num_passes,
        warnings=(*trace.warnings, *(f"{reason}; {AS_WRITTEN}" for reason in reasons)),
    )


def filled_step_sizes(steps: Ints, groups: Ints) -> Ints:
    """Return each train step's rollout count, as if undersized groups were padded to the most common size."""
    _, first, sizes = np.unique(groups, return_index=True, return_counts=True)
    filled = np.maximum(sizes, np.bincount(sizes).argmax())
    totals = np.bincount(steps[first], weights=filled).astype(np.int64)
    return totals[totals > 0]


def odd_steps(sizes: Ints) -> list[str]:
    """Return a note if any train step's rollout count differs from the most common count."""
    usual = usual_size(sizes)
    odd = sizes[sizes != usual]
    if not len(odd):
        return []
    low, high = int(odd.min()), int(odd.max())
    span = f"{low:,}" if low == high else f"{low:,} to {high:,}"
    return [
        f"{len(odd):,} of the {len(sizes):,} recorded steps have {span} rollouts, and the usual one {usual:,}, so "
        "batches of one size are formed from them in their order"
    ]

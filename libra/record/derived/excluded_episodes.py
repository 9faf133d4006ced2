"""Describes the episodes that are excluded from a real run's mean rewards."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from libra.record.derived.evaluations import counts_failures


def left_out_of(evaluation: Mapping[str, Any]) -> str:
    """Describe the failed episodes and overlong tasks that an evaluation excludes, or return "" if none."""
    names = {"num_failed": "failed episodes", "num_too_long": "too long tasks"}
    if counts_failures(evaluation):
        del names["num_failed"]
    return " and ".join(f"{evaluation[key]:,} {name}" for key, name in names.items() if evaluation.get(key))


def describe_left_out(steps: Sequence[Mapping[str, Any]], evaluations: Sequence[Mapping[str, Any]]) -> str:
    """Describe the episodes excluded from the training and evaluation rewards, or return "" if none are."""
    dropped: Counter[str] = Counter()
    for row in steps:
        dropped.update(row.get("dropped", {}))
    reasons = ", ".join(f"{count:,} {reason}" for reason, count in dropped.most_common())
    parts = [f"{dropped.total():,} dropped trajectories ({reasons})"] if dropped else []
    parts += [
        f"{text} in the evaluation of step {row['version']}"
        for row in evaluations
        if (text := left_out_of(row))
    ]
    return f"The rewards leave out {'; '.join(parts)}" if parts else ""

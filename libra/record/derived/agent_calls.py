"""Summarizes how external agents' LLM calls were merged into training sequences."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any


def describe_agent_calls(steps: Iterable[Mapping[str, Any]]) -> str:
    """Describe how many LLM calls of external agents extended a training sequence or began a new one.

    `steps` are rows of `steps.jsonl`. The result is "" if no external agent was trained.
    """
    counts: Counter[str] = Counter()
    for row in steps:
        counts.update(row.get("agent_calls", {}))
    if not counts:
        return ""
    later = counts["merged"] + counts["forked"]
    return (
        f"{counts['first']:,} trained trajectories made {counts['first'] + later:,} calls. Of the {later:,} after a "
        f"first call, {counts['merged']:,} merged into an earlier sequence and {counts['forked']:,} began another. "
        f"{counts['retried']:,} retries got an earlier answer"
    )

"""Lookup-table baselines that predict a trajectory's remaining length from a few features."""

from collections.abc import Sequence
from typing import Final

import numpy as np

from libra.workloads.table import Floats, Ints
from sim.validation.route_accuracy.asked import Rows
from sim.validation.route_accuracy.scores import Answers, bucket_of

KEYS: Final[dict[str, tuple[str, ...]]] = {
    "outcome + payload": ("ok", "payload"),
    "tool + outcome + payload": ("tool", "ok", "payload"),
    "turn + outcome + payload": ("turn", "ok", "payload"),
    "prompt id": ("prompt",),
    "id_turn (prompt id + turn)": ("prompt", "turn"),
    "prompt id + outcome + payload": ("prompt", "ok", "payload"),
    "prompt id + turn + outcome + payload": ("prompt", "turn", "ok", "payload"),
}
"""The `Rows` columns that each baseline predictor uses as its lookup key, by predictor name."""
_UPPER: Final = 90.0
"""The upper percentile that C-MLFQ compares with the mean remaining length."""


def majority(rows: Rows, edges: tuple[float, ...]) -> Answers:
    """Predict the most frequent remaining-length bucket of the other trajectories; the lowest on a tie."""
    truth = bucket_of(rows.rest, edges)
    size = len(edges) + 1
    num = int(rows.who.max()) + 1
    own = np.bincount(rows.who * size + truth, minlength=num * size).reshape(num, size)
    guess = np.argmax(own.sum(axis=0) - own, axis=1)
    return Answers(guess[rows.who], None, None)


def keyed(rows: Rows, edges: tuple[float, ...], columns: Sequence[str]) -> Answers:
    """Predict the remaining-length bucket at each tool return with a lookup table keyed by `columns`.

    The prediction is the bucket of the mean remaining length over other trajectories' rows with the same key.
    If no other trajectory has the key, all their rows are used.
    """
    key = np.column_stack([getattr(rows, column) for column in columns])
    _, group = np.unique(key, axis=0, return_inverse=True)
    mean, upper = np.empty(len(group)), np.empty(len(group))
    alone: list[Ints] = []
    for members in _by_value(group.reshape(-1)):
        for mine in _by_value(rows.who[members]):
            others = np.delete(rows.rest[members], mine)
            if len(others):
                mean[members[mine]], upper[members[mine]] = _mean_and_upper(others)
            else:
                alone.append(members[mine])
    for mine in alone:
        others = rows.rest[rows.who != rows.who[mine[0]]]
        mean[mine], upper[mine] = _mean_and_upper(others) if len(others) else (0.0, 0.0)
    buckets = bucket_of(mean, edges)
    return Answers(buckets, buckets, bucket_of(upper, edges))


def _mean_and_upper(rest: Floats) -> tuple[float, float]:
    return float(rest.mean()), float(np.percentile(rest, _UPPER))


def _by_value(values: Ints) -> list[Ints]:
    order = np.argsort(values, kind="stable")
    return np.split(order, np.flatnonzero(np.diff(values[order])) + 1)

"""What tables by key say: the rests of all other trajectories' returns under the same key.

The guess is the bucket of their mean; where no other trajectory has the key, that of all other trajectories.
"""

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
"""Columns of `Rows` by name of the predictor."""
_UPPER: Final = 90.0
"""Percentile of C-MLFQ's second opinion."""


def majority(rows: Rows, edges: tuple[float, ...]) -> Answers:
    """The bucket that is most frequent among the other trajectories' returns, the smallest on a tie."""
    truth = bucket_of(rows.rest, edges)
    size = len(edges) + 1
    num = int(rows.who.max()) + 1
    own = np.bincount(rows.who * size + truth, minlength=num * size).reshape(num, size)
    guess = np.argmax(own.sum(axis=0) - own, axis=1)
    return Answers(guess[rows.who], None, None)


def keyed(rows: Rows, edges: tuple[float, ...], columns: Sequence[str]) -> Answers:
    """By the values of `columns`."""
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
    """Positions of each distinct value."""
    order = np.argsort(values, kind="stable")
    return np.split(order, np.flatnonzero(np.diff(values[order])) + 1)

"""Chooses rollout replicas by MILP when there are too many combinations to enumerate.

Each call to HiGHS (`scipy.optimize.milp`) asks whether some set of replicas achieves a target step time. If
so, the caller retries with a lower target. Otherwise the target is a proven lower bound.

A fixed target determines the time Y available for rollout. In that time, a replica finishes `max(0, Y - base)
/ work` trajectories, with constants for its TP size from `libra.planner.step_model`. The total is linear in
the replica counts. It must cover the trajectories that the staleness bound allows in flight, and likewise
those that decode concurrently.

The cost of KV cache overflow is not linear and is left out, so a set may miss its target.
"""

from itertools import combinations
from typing import Any

import numpy as np
from scipy.optimize import (  # pyright: ignore[reportMissingTypeStubs]
    Bounds,
    LinearConstraint,
    milp,  # pyright: ignore[reportUnknownVariableType]
)

from libra.planner.replica_sets import ReplicaSets
from libra.planner.step_model import StepModel
from libra.workloads.table import Floats, Ints


def set_within(
    model: StepModel, sets: ReplicaSets, train_gpus: int, train_s: float, step_s: float
) -> Ints | None:
    """Find replica counts per TP size that achieve a step time of at most `step_s`, or return None.

    Of the feasible sets, return the one with the most slack, so that the search needs few calls.
    """
    problem, num = model.problem, len(sets.tp)
    allowed = np.isin(np.arange(num), sets.allowed)
    places = sets.places(np.array([train_gpus]))[0]
    most = np.where(allowed, places, 0).astype(np.float64)
    # Variables: for each TP size, the replica count and a binary presence flag, [2 d].
    rows = _Rows(num)
    finished = model.cycle.finished(model.longest_cycle_s(step_s, train_s))
    if problem.routing == "by_length":
        value = finished / model.num_in_cycle
        rows.add(value, 1.0)
    else:
        # Each TP size in use must finish its share: num_in_cycle * shares / sum(counts * shares).
        value = model.shares
        most[finished == 0.0] = 0.0
        for i in np.flatnonzero(most):
            needed = model.num_in_cycle * model.shares[i] / finished[i]
            rows.add(model.shares / needed, 0.0, present={int(i): -1.0})
    decoding_s = problem.max_concurrent_rollouts * step_s / model.num_started - model.waits_s
    if decoding_s <= 0.0:
        return None
    at_once = model.num_started * decoding_s / step_s
    rows.add(model.decoding.finished(decoding_s) / at_once, 1.0)
    rows.add(model.full.finished(step_s) / model.num_started, 1.0)
    rows.add(sets.tp / problem.constraints.min_rollout_gpus, 1.0)
    for i in range(num):
        rows.add(np.where(sets.tp >= sets.tp[i], -sets.tp, 0), -float(places[i] * sets.tp[i]))
        rows.add(np.where(np.arange(num) == i, -1.0, 0.0), 0.0, present={i: float(most[i])})
        rows.add(np.where(np.arange(num) == i, 1.0, 0.0), 0.0, present={i: -1.0})
    for size in range(len(sets.allowed) + 1):
        for mix in combinations(sets.allowed, size):
            # Exclude this mix: require a TP size outside it, or the absence of one in it.
            if mix not in sets.mixes:
                others = {i: -1.0 if i in mix else 1.0 for i in sets.allowed}
                rows.add(np.zeros(num), 1.0 - size, present=others)
    return rows.best(value, most)


class _Rows:
    """A builder for MILP constraints of the form `coefficients @ variables >= least`."""

    def __init__(self, num: int) -> None:
        self._num = num
        self._rows: list[Floats] = []
        self._least: list[float] = []

    def add(self, counts: Any, least: float, present: dict[int, float] | None = None) -> None:
        """Add a linear constraint whose left-hand side must be at least `least`.

        Args:
            counts: The coefficient of each TP size's replica count.
            present: The coefficients of the binary variables that say whether a TP size is used, by index.
        """
        row = np.concatenate([np.asarray(counts, dtype=np.float64), np.zeros(self._num)])
        for i, coefficient in (present or {}).items():
            row[self._num + i] = coefficient
        self._rows.append(row)
        self._least.append(least)

    def best(self, value: Floats, most: Floats) -> Ints | None:
        """Return the feasible replica counts that maximize `value @ counts`, or None if there are none."""
        upper = np.concatenate([most, np.minimum(most, 1.0)])
        found: Any = milp(
            np.concatenate([-value, np.zeros(self._num)]),
            integrality=np.ones(2 * self._num),
            bounds=Bounds(0.0, upper),  # pyright: ignore[reportArgumentType]
            constraints=LinearConstraint(np.array(self._rows), self._least, np.inf),  # pyright: ignore[reportArgumentType]
        )
        return None if found.x is None else np.rint(found.x[: self._num]).astype(np.int64)

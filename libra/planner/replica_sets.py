"""Which replicas fit beside a trainer: sets of them, as counts by TP degree.

Guarantees that each replica lies on one node or fills whole ones, and that no set is left out that could be better
than all returned. The trainer fills nodes one after another, so one node at most is shared. Of the degrees each
divides the next larger, and the node; so it wastes no room in which order replicas are placed, and a set fits if,
for each degree t, the replicas of degree t and larger take no more than all the places of size t.
"""

from dataclasses import dataclass
from itertools import combinations
from typing import Final

import numpy as np
import numpy.typing as npt

from libra.planner.problem import Problem
from libra.workloads.table import Ints

MAX_SETS: Final = 50_000
"""More than these are not written out: `libra.planner.milp` looks for the best one. It takes more than 256 GPUs."""


@dataclass(frozen=True, slots=True, eq=False)
class ReplicaSets:
    """Of one problem.

    tp: degrees whose cost is known, rising, [d]. allowed: which of them a plan may have, rising. mixes: which of
    these it may have together.
    """

    problem: Problem
    tp: Ints
    allowed: tuple[int, ...]
    mixes: tuple[tuple[int, ...], ...]

    @classmethod
    def of(cls, problem: Problem) -> "ReplicaSets":
        """Allowed are the degrees that the constraints name and that hold the longest trajectory."""
        costs = sorted(problem.replicas, key=lambda cost: cost.tp)
        named = problem.constraints.named_tp
        allowed = [
            i
            for i, cost in enumerate(costs)
            if (not named or cost.tp in named)
            and (problem.gpus_per_node % cost.tp == 0 or cost.tp % problem.gpus_per_node == 0)
            and cost.rank_capacity_tokens
            >= problem.longest_sequence_tokens + problem.model.state_tokens(cost.tp)
        ]
        if not problem.constraints.is_free and len(allowed) < len(set(named)):
            allowed = []  # the list wants all of its degrees
        limits = problem.constraints
        mixes = [
            mix
            for size in range(2 if limits.heterogeneous else 1, len(allowed) + 1)
            for mix in combinations(allowed, size)
            if not limits.mixes or tuple(costs[i].tp for i in mix) in limits.mixes
        ]
        return cls(problem, np.array([cost.tp for cost in costs]), tuple(allowed), tuple(mixes))

    def places(self, train_gpus: Ints) -> Ints:
        """How many replicas of each degree alone fit beside trainers of so many GPUs, [p, d]."""
        full, shared = np.divmod(self.problem.num_gpus - train_gpus, self.problem.gpus_per_node)
        return full[:, None] * self.problem.gpus_per_node // self.tp + shared[:, None] // self.tp

    def fit(self, counts: Ints, places: Ints) -> npt.NDArray[np.bool_]:
        """Whether sets fit and keep to the constraints, [n], from counts and places, both [n, d]."""
        taken = np.cumsum((counts * self.tp)[:, ::-1], axis=1)[:, ::-1]
        enough = taken[:, 0] >= self.problem.constraints.min_rollout_gpus
        mixes = [sum(1 << i for i in mix) for mix in self.mixes]
        return (taken <= places * self.tp).all(axis=1) & enough & np.isin(self.degrees(counts), mixes)

    def degrees(self, counts: Ints) -> Ints:
        """Which degrees each set has, as bits, [n]."""
        bits = np.array([1 << i for i in range(counts.shape[1])], dtype=np.int64)
        return (counts > 0) @ bits

    def is_possible(self, train_gpus: int) -> bool:
        """Whether there is any set beside a trainer of so many GPUs."""
        train = np.array([train_gpus])
        some = self.filled(train)[0] if self.problem.constraints.is_free else self.all(train_gpus)
        return some is not None and bool(self.fit(some, self.places(train)).any())

    def all(self, train_gpus: int) -> Ints | None:
        """Sets beside a trainer of so many GPUs of which one is the best, [n, d]; None where they are too many.

        A further replica of a degree that a set has never makes it slower. So only full sets count: those without
        room for one more of their smallest degree. (One of a still smaller degree may: where the router looks at no
        lengths, long trajectories go there too.)
        """
        places = self.places(np.array([train_gpus]))
        found = [np.zeros((0, len(self.tp)), dtype=np.int64)]
        for smallest in self.allowed:
            full = (
                self._full(places[0], smallest)
                if self.problem.constraints.is_free
                else self._given(places[0])
            )
            if full is None:
                return None
            found.append(full)
        sets = np.concatenate(found)
        return sets[self.fit(sets, places)]

    def filled(self, train_gpus: Ints) -> Ints:
        """For each trainer, mix and degree of it: as many replicas of that degree as fit, one of each larger, and the
        rest by smaller ones, [p, m, d].

        Good sets at once, by which others can be measured. Where any set keeps to all constraints, one of these does.
        """
        places, free = self.places(train_gpus), self.problem.num_gpus - train_gpus
        found: list[Ints] = []
        for mix in self.mixes:
            for most in mix:
                counts, taken = np.zeros_like(places), np.zeros_like(free)
                for i in reversed(mix):
                    kept = self.tp[[j for j in mix if j < i]].sum()  # for one of each smaller degree
                    room = np.minimum(places[:, i] - taken // self.tp[i], (free - taken - kept) // self.tp[i])
                    counts[:, i] = np.minimum(np.maximum(room, 0), 1 if i > most else room)
                    taken += counts[:, i] * self.tp[i]
                found.append(np.maximum(counts, 0))
        return np.stack(found, axis=1) if found else np.zeros((len(free), 0, len(self.tp)), dtype=np.int64)

    def _given(self, places: Ints) -> Ints:
        """The one set that a forced list leaves, or a pattern repeated as often as it fits."""
        limits = self.problem.constraints
        listed = limits.rollout_tp_list or limits.node_pattern
        counts = np.array([listed.count(tp) for tp in self.tp.tolist()], dtype=np.int64)
        if not limits.rollout_tp_list:
            taken = np.cumsum((counts * self.tp)[::-1])[::-1]
            counts *= int(min(places[taken > 0] * self.tp[taken > 0] // taken[taken > 0]))
        return counts[None]

    def _full(self, places: Ints, smallest: int) -> Ints | None:
        """Sets whose smallest degree this is and that have no room for another of it; None where they are too
        many."""
        counts = np.zeros((1, len(self.tp)), dtype=np.int64)
        taken = np.zeros(1, dtype=np.int64)
        for i in reversed([i for i in self.allowed if i > smallest]):
            choices = places[i] - taken // self.tp[i] + 1
            if choices.sum() > MAX_SETS:
                return None
            first = np.repeat(np.cumsum(choices) - choices, choices)
            counts, taken = np.repeat(counts, choices, axis=0), np.repeat(taken, choices)
            counts[:, i] = np.arange(len(counts)) - first
            taken += counts[:, i] * self.tp[i]
        counts[:, smallest] = places[smallest] - taken // self.tp[smallest]
        return counts[counts[:, smallest] > 0]

"""Enumerates the sets of rollout replicas that fit alongside a trainer, as counts per TP size.

Each replica lies within one node or fills whole nodes. The best set is never omitted.

No bin packing is needed to check that a set fits. The trainer fills nodes in sequence, so it shares at most
one. Among the TP sizes and the node size, each divides the next larger, so the placement order wastes no GPUs. It is
enough that, for each size t, the replicas of size t or larger use no more GPUs than size-t replicas alone could fill.
"""

from dataclasses import dataclass
from itertools import combinations
from typing import Final

import numpy as np
import numpy.typing as npt

from libra.planner.problem import Problem
from libra.workloads.table import Ints

MAX_SETS: Final = 50_000
"""The maximum number of replica sets to enumerate. Above it, which takes more than 256 GPUs,
`libra.planner.milp` finds the best set.
"""


@dataclass(frozen=True, slots=True, eq=False)
class ReplicaSets:
    """The combinations of rollout replicas that a planning problem allows, as counts per TP size.

    In array shapes, d counts TP sizes, n counts replica sets and p counts trainer sizes.

    Attributes:
        tp: The TP sizes that have a cost model, ascending, [d].
        allowed: The indices into `tp` that a plan may use, ascending.
        mixes: The combinations of these indices that a plan may use together.
    """

    problem: Problem
    tp: Ints
    allowed: tuple[int, ...]
    mixes: tuple[tuple[int, ...], ...]

    @classmethod
    def of(cls, problem: Problem) -> "ReplicaSets":
        """Build the replica combinations from the allowed TP sizes whose KV cache fits the longest trajectory."""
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
            allowed = []  # A forced list or pattern needs all of its TP sizes.
        limits = problem.constraints
        mixes = [
            mix
            for size in range(2 if limits.heterogeneous else 1, len(allowed) + 1)
            for mix in combinations(allowed, size)
            if not limits.mixes or tuple(costs[i].tp for i in mix) in limits.mixes
        ]
        return cls(problem, np.array([cost.tp for cost in costs]), tuple(allowed), tuple(mixes))

    def places(self, train_gpus: Ints) -> Ints:
        """Return the most replicas of each TP size that fit on the GPUs that the trainer leaves free.

        The result has one row per trainer GPU count and one column per TP size.
        """
        full, shared = np.divmod(self.problem.num_gpus - train_gpus, self.problem.gpus_per_node)
        return full[:, None] * self.problem.gpus_per_node // self.tp + shared[:, None] // self.tp

    def fit(self, counts: Ints, places: Ints) -> npt.NDArray[np.bool_]:
        """Return whether each replica set fits on the free GPUs and meets the constraints.

        Args:
            counts: The replica counts, [sets, TP sizes].
            places: The most replicas of each TP size that would fit, in the same shape.
        """
        taken = np.cumsum((counts * self.tp)[:, ::-1], axis=1)[:, ::-1]
        enough = taken[:, 0] >= self.problem.constraints.min_rollout_gpus
        mixes = [sum(1 << i for i in mix) for mix in self.mixes]
        return (taken <= places * self.tp).all(axis=1) & enough & np.isin(self.tp_sizes(counts), mixes)

    def tp_sizes(self, counts: Ints) -> Ints:
        """Return a bitmask of the TP sizes that each row of replica `counts` uses, [n]."""
        bits = np.array([1 << i for i in range(counts.shape[1])], dtype=np.int64)
        return (counts > 0) @ bits

    def is_possible(self, train_gpus: int) -> bool:
        """Return whether any valid replica set fits alongside a trainer of `train_gpus` GPUs."""
        train = np.array([train_gpus])
        some = self.filled(train)[0] if self.problem.constraints.is_free else self.all(train_gpus)
        return some is not None and bool(self.fit(some, self.places(train)).any())

    def all(self, train_gpus: int) -> Ints | None:
        """List the replica sets worth evaluating for a trainer size, or return None if there are too many.

        Each row has the replica counts per TP size. Sets with room for another replica of their smallest size
        are skipped, because that replica never slows rollout. A replica of a still smaller size can, because
        a router that ignores lengths sends it long trajectories too.
        """
        places = self.places(np.array([train_gpus]))
        found = [np.zeros((0, len(self.tp)), dtype=np.int64)]
        for smallest in self.allowed:
            full = (
                self._maximal_sets(places[0], smallest)
                if self.problem.constraints.is_free
                else self._forced_set(places[0])
            )
            if full is None:
                return None
            found.append(full)
        sets = np.concatenate(found)
        return sets[self.fit(sets, places)]

    def filled(self, train_gpus: Ints) -> Ints:
        """Greedily fill the free GPUs with replicas, to give the search a few good starting points.

        The search uses their best step time to prune other sets. If any replica set meets all constraints,
        one of the returned sets does.

        Returns:
            Replica counts, with shape [trainer sizes, sets, TP sizes].
        """
        places, free = self.places(train_gpus), self.problem.num_gpus - train_gpus
        found: list[Ints] = []
        # Build one set per allowed mix of TP sizes and per size `most` in it: one replica of each larger size,
        # as many of size `most` as fit, and smaller replicas on the remaining GPUs.
        for mix in self.mixes:
            for most in mix:
                counts, taken = np.zeros_like(places), np.zeros_like(free)
                for i in reversed(mix):
                    # Reserve one replica of each smaller size.
                    kept = self.tp[[j for j in mix if j < i]].sum()
                    room = np.minimum(places[:, i] - taken // self.tp[i], (free - taken - kept) // self.tp[i])
                    counts[:, i] = np.minimum(np.maximum(room, 0), 1 if i > most else room)
                    taken += counts[:, i] * self.tp[i]
                found.append(np.maximum(counts, 0))
        return np.stack(found, axis=1) if found else np.zeros((len(free), 0, len(self.tp)), dtype=np.int64)

    def _forced_set(self, places: Ints) -> Ints:
        """Return the replica counts that the constraints dictate.

        They come from the exact list of TP sizes or, without one, from the per-node pattern repeated as often
        as it fits.
        """
        limits = self.problem.constraints
        listed = limits.rollout_tp_list or limits.node_pattern
        counts = np.array([listed.count(tp) for tp in self.tp.tolist()], dtype=np.int64)
        if not limits.rollout_tp_list:
            taken = np.cumsum((counts * self.tp)[::-1])[::-1]
            counts *= int(min(places[taken > 0] * self.tp[taken > 0] // taken[taken > 0]))
        return counts[None]

    def _maximal_sets(self, places: Ints, smallest: int) -> Ints | None:
        """List the replica sets whose smallest TP size is `tp[smallest]` and that fit no more of that size.

        Return None if there are too many. `places` has the most replicas of each TP size that fit.
        """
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

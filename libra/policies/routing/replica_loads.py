"""A model of each rollout replica's load and the resulting decode step time.

A replica with n trajectories and C tokens of context takes, per decode step,

    s = (a0 + a1 n + c C) * f * max(1, C / KV capacity, n / max_num_seqs)        seconds

The decode coefficients a0, a1 and c come from `libra.cost.serving.step_time.ReplicaCost`. The slowdown f is
learned from the replica's turns, and is bounded by `_MAX_FACTOR` in case the clock jumps. The last factor
models time-sharing under overload.

Trajectories in a tool call count in full, since they return. Counting them half or not at all made runs
longer (docs/reference/routers.md).

If other routers share the replicas, their trajectories (`ReplicaView.peer_resident`) count too, each with
this router's mean context length. Their remaining lengths are unknown, so delays to them are ignored.

Arrays have one entry for each replica ever seen, in order of appearance. Their sums always match the tracked
trajectories.
"""

from collections.abc import Mapping
from math import log
from typing import Final

import numpy as np
import numpy.typing as npt

from libra.core import events as ev
from libra.core.ids import ReplicaId, ReplicaStatus, TrajectoryId
from libra.core.views import ClusterView, ReplicaView
from libra.cost.serving.step_time import ReplicaCost

Floats = npt.NDArray[np.float64]
Ints = npt.NDArray[np.int64]

_AVERAGING_TURNS: Final = 64.0
"""The number of turns over which a replica's decode speed is averaged."""
_MIN_TOKENS: Final = 16
"""The minimum tokens for a turn's decode speed to count. Shorter turns mostly measure waiting and rounding."""
_MAX_FACTOR: Final = 50.0
"""The bound, in either direction, on a replica's ratio of measured to modelled decode time."""


class Load:
    """The load that one trajectory puts on a replica: its predicted remaining tokens and context length.

    Attributes:
        index: The replica's index in the load arrays.
        since_s: When the trajectory was placed there.
    """

    __slots__ = ("context_tokens", "index", "rest_tokens", "since_s", "weight")

    def __init__(self, index: int, rest_tokens: float, context_tokens: float, since_s: float) -> None:
        self.index = index
        self.rest_tokens = rest_tokens
        self.context_tokens = context_tokens
        self.since_s = since_s
        self.weight = 0.0  # Set to rest_tokens ** power by `ReplicaLoads.book`.


class ReplicaLoads:
    """Tracks the trajectories assigned to each replica, and predicts each replica's decode step time.

    Args:
        power: The exponent on each finish time in the sum that routing minimizes.

    Attributes:
        num, context_tokens: Each replica's number of trajectories, and their total context.
        weight: The sum of their remaining tokens ** power, which scales the cost of a slower step.
        weight_less: The same with power - 1, which scales the cost of a pause.
        closed: 0 for a replica that accepts turns, and infinity otherwise.
        all_open: Whether every replica accepts turns.
    """

    def __init__(self, costs: Mapping[int, ReplicaCost], power: float) -> None:
        self.power = power
        self.by_trajectory: dict[TrajectoryId, Load] = {}
        self.ids: list[ReplicaId] = []
        self.index: dict[ReplicaId, int] = {}
        self._costs = costs
        self._replicas: dict[int, ReplicaView] = {}  # Those that have been ready, by index.
        self._state: Floats = np.zeros((14, 0))
        self.all_open = True
        self._stale: set[int] = set()  # The indices whose step time must be recomputed.
        self._grow([], [])

    def book(self, trajectory_id: TrajectoryId, load: Load) -> None:
        """Add a trajectory's load to its replica. The trajectory must not already be tracked."""
        self.by_trajectory[trajectory_id] = load
        load.weight = load.rest_tokens**self.power
        self._add(load, 1.0)

    def forget(self, trajectory_id: TrajectoryId) -> None:
        """Remove a trajectory's load from its replica, if it is tracked."""
        load = self.by_trajectory.pop(trajectory_id, None)
        if load is not None:
            self._add(load, -1.0)

    def weigh_by(self, power: float) -> None:
        """Set the exponent on finish times in the routing objective. Higher values favour long trajectories.

        A change also applies to the trajectories already tracked, and takes time linear in their number.
        """
        if power == self.power:
            return
        self.power = power
        self.weight[:] = self.weight_less[:] = 0.0
        for load in self.by_trajectory.values():
            load.weight = load.rest_tokens**power
            self.weight[load.index] += load.weight
            self.weight_less[load.index] += load.weight / load.rest_tokens

    def _add(self, load: Load, sign: float) -> None:
        index, weight = load.index, sign * load.weight
        # `array[index] += x` would allocate two numpy scalars.
        num, context_tokens, weights, weight_less = (
            self.num,
            self.context_tokens,
            self.weight,
            self.weight_less,
        )
        num[index] = num.item(index) + sign
        context_tokens[index] = context_tokens.item(index) + sign * load.context_tokens
        weights[index] = weights.item(index) + weight
        weight_less[index] = weight_less.item(index) + weight / load.rest_tokens
        self._stale.add(index)

    def now_s(self) -> Floats:
        """Return each replica's predicted decode step time under its current load."""
        if self._stale:
            self._refresh()
        return self._now_s

    def _refresh(self) -> None:
        """Recompute the cached decode step times of only those replicas whose load has changed.

        A routing decision changes at most two replicas.
        """
        for index in self._stale:
            cost, num = self._coefficients[index], self.num.item(index) + self._peers.item(index)
            self._held_tokens[index] = held = self.context_tokens.item(index) + self._peer_tokens.item(index)
            if (replica := self._replicas.get(index)) is not None:
                # With a sliding window or a recurrent state, a token's cache use depends on the context.
                mean = max(1, int(held / num)) if num and held else max(1, replica.max_model_len)
                self._per_capacity[index] = (
                    replica.kv_tokens(mean) / mean / max(1, replica.kv_capacity_tokens)
                )
            per_seq_limit = self._per_seq_limit.item(index)
            crowded = max(1.0, held * self._per_capacity.item(index), num * per_seq_limit)
            fixed_s = cost.decode_base_s + cost.decode_per_seq_s * num
            step_s = (fixed_s + cost.decode_per_context_token_s * held) * crowded
            self._now_s[index] = step_s * self._factor.item(index)
            self._fixed_s[index] = fixed_s + cost.decode_per_seq_s
            self._least_crowded[index] = max(1.0, (num + 1.0) * per_seq_limit)
        self._stale.clear()

    def with_one_more_s(self, context_tokens: Floats | float) -> Floats:
        """Return each replica's predicted decode step time if one more trajectory were added.

        Args:
            context_tokens: That trajectory's context length, or a [k, 1] array of k alternatives.
        """
        if self._stale:
            self._refresh()
        step_s = self._held_tokens + context_tokens
        crowded = step_s * self._per_capacity
        np.maximum(crowded, self._least_crowded, out=crowded)
        step_s *= self._per_context_s
        step_s += self._fixed_s
        step_s *= crowded
        step_s *= self._factor
        return step_s

    def step_s_at(self, at: Ints, num: Floats, context_tokens: Floats) -> Floats:
        """Return the decode step times of the replicas at indices `at` under the given loads, all of shape [k]."""
        num, context_tokens = num + self._peers[at], context_tokens + self._peer_tokens[at]
        crowded = np.maximum(
            np.maximum(context_tokens * self._per_capacity[at], num * self._per_seq_limit[at]), 1.0
        )
        step = self._base_s[at] + self._per_seq_s[at] * num + self._per_context_s[at] * context_tokens
        return step * crowded * self._factor[at]

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Learn replica speeds from finished turns, and track changes to the replicas and trajectories."""
        match event:
            case ev.ToolReturned():  # These are half of all events, so skip the other cases.
                pass
            case ev.TurnFinished():
                self._learn_speed(event)
            case ev.TrajectoryFinished():
                self.forget(event.trajectory_id)
            case ev.TrainStepFinished() | ev.TurnFailed():
                self.sweep(view)
            case (
                ev.ReplicaReady()
                | ev.ReplicaLost()
                | ev.ReplicaStopped()
                | ev.ReplicaDrained()
                | ev.ActionFailed()
            ):
                self.see(view)
            case ev.PeerLoadsSampled():
                self._update_peer_loads(view)
                self.see(view)
            case _:
                pass

    def sweep(self, view: ClusterView) -> None:
        """Remove the loads of dropped trajectories, which are no longer in the view."""
        live = view.trajectories
        for gone in [known for known in self.by_trajectory if known not in live]:
            self.forget(gone)

    def see(self, view: ClusterView) -> None:
        """Refresh the list of replicas, their capacities, and which of them accept turns."""
        if len(self.ids) != len(view.replicas):  # Replicas are added but never removed.
            ids = self.ids + [replica for replica in view.replicas if replica not in self.index]
            self._grow(ids, [view.replicas[replica].tp for replica in ids])
            self._update_peer_loads(view)
        for index, replica_id in enumerate(self.ids):
            replica = view.replicas[replica_id]
            ready = replica.status is ReplicaStatus.READY
            self.closed[index] = 0.0 if ready else np.inf
            if ready:
                self._replicas[index] = replica
                self._per_seq_limit[index] = 1.0 / max(1, replica.max_num_seqs)
        self.all_open = not self.closed.any()
        self._stale = set(range(len(self.ids)))

    def _update_peer_loads(self, view: ClusterView) -> None:
        """Update the load from other routers that share these replicas.

        Their trajectories are assumed to have the same mean context length as this router's.
        """
        num = float(self.num.sum())
        mean_tokens = float(self.context_tokens.sum()) / num if num else 0.0
        for index, replica_id in enumerate(self.ids):
            self._peers[index] = view.replicas[replica_id].peer_resident
        self._peer_tokens[:] = self._peers * mean_tokens

    def _learn_speed(self, event: ev.TurnFinished) -> None:
        index = self.index.get(event.replica_id)
        if index is None or event.output_tokens < _MIN_TOKENS:
            return
        seen_s = (event.finished_s - event.first_token_s) / (event.output_tokens - 1)
        if seen_s > 0.0:
            expected_s = self.now_s().item(index) / self._factor.item(index)  # Without the learned factor.
            ratio = min(_MAX_FACTOR, max(1 / _MAX_FACTOR, seen_s / expected_s))
            self._factor[index] += (ratio - self._factor[index]) / _AVERAGING_TURNS
            self._stale.add(index)

    def _grow(self, ids: list[ReplicaId], degrees: list[int]) -> None:
        """Extend the arrays for new replicas, which start empty and unavailable until `see` checks them."""
        known = len(self.ids)
        self.ids = ids
        self.index = {replica_id: index for index, replica_id in enumerate(ids)}
        costs = self._coefficients = [self._cost_of(tp) for tp in degrees]
        self._base_s = np.array([cost.decode_base_s for cost in costs])
        self._per_seq_s = np.array([cost.decode_per_seq_s for cost in costs])
        self._per_context_s = np.array([cost.decode_per_context_token_s for cost in costs])
        self.prefill_s = np.array([cost.prefill_per_token_s for cost in costs])
        state = np.zeros((14, len(ids)))
        state[:, :known] = self._state
        state[4, known:] = 1.0
        state[5, known:] = np.inf
        self._state = state
        self.all_open = False
        self.num, self.context_tokens, self.weight, self.weight_less = state[:4]
        self._factor, self.closed, self._per_capacity, self._per_seq_limit = state[4:8]
        self._now_s, self._fixed_s, self._least_crowded, self._held_tokens = state[8:12]
        self._peers, self._peer_tokens = state[12:]  # Other routers' load.
        self._stale = set(range(len(ids)))

    def _cost_of(self, tp: int) -> ReplicaCost:
        """Return the cost model of the nearest configured TP size. Measured turn speeds later correct any error."""
        return self._costs[min(self._costs, key=lambda known: (abs(log(known / tp)), known))]

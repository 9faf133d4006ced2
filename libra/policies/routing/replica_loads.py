"""How loaded each replica is, in the terms that decide how fast it decodes, and how fast that is.

A replica with n trajectories that hold C tokens of context decodes a token for each of them in

    s = (a0 + a1 n + c C) * f * max(1, C / capacity, n / max_num_seqs)        seconds

a0, a1, c: the decode coefficients of its cost (`libra.cost.serving.step_time.ReplicaCost`). f: how much slower it has
been than that, learned from its own turns. The last factor: more than fits takes turns. Trajectories in a tool count
in full, since they come back: counting them half or not at all made longer runs (docs/reference/routers.md).

Trajectories of other routers on the same replicas (`ReplicaView.peer_resident`) count in n, and in C with the mean
context of those booked here; nobody knows how long they go on, so their delay is weighed by nobody.

Arrays have an entry for each replica ever seen, in the order of their ids as they came up. Guarantees: the sums are
those of the booked trajectories, and no clock that jumps moves `f` by more than a factor of `_MAX_FACTOR`.
"""

from collections.abc import Mapping
from math import log
from typing import Final

import numpy as np
import numpy.typing as npt

from libra.core import events as ev
from libra.core.ids import ReplicaId, ReplicaStatus, TrajectoryId
from libra.core.views import ClusterView
from libra.cost.serving.step_time import ReplicaCost

Floats = npt.NDArray[np.float64]
Ints = npt.NDArray[np.int64]

_MEMORY: Final = 64.0
"""Turns over which a replica's speed is averaged."""
_MIN_TOKENS: Final = 16
"""Tokens that a turn must have for its speed to count: shorter ones are mostly waiting and rounding."""
_MAX_FACTOR: Final = 50.0
"""Bound on the learned slowness either way."""


class Load:
    """What a trajectory adds to the replica at `index`, since `since_s`."""

    __slots__ = ("context_tokens", "index", "rest_tokens", "since_s", "weight")

    def __init__(self, index: int, rest_tokens: float, context_tokens: float, since_s: float) -> None:
        self.index = index
        self.rest_tokens = rest_tokens
        self.context_tokens = context_tokens
        self.since_s = since_s
        self.weight = 0.0  # while it is booked: rest_tokens ** power


class ReplicaLoads:
    """See the module.

    num, context_tokens: trajectories booked and their context. weight: sum over them of rest_tokens ** power, of whom
    a slower step delays. weight_less: likewise of rest_tokens ** (power - 1), of whom a pause delays. closed: 0 for a
    replica that accepts turns, infinite for others; all_open: it is 0 for all.
    """

    def __init__(self, costs: Mapping[int, ReplicaCost], power: float) -> None:
        self.power = power
        self.by_trajectory: dict[TrajectoryId, Load] = {}
        self.ids: list[ReplicaId] = []
        self.index: dict[ReplicaId, int] = {}
        self._costs = costs
        self._state: Floats = np.zeros((14, 0))
        self.all_open = True
        self._stale: set[int] = set()  # indices whose step time has changed
        self._grow([], [])

    def book(self, trajectory_id: TrajectoryId, load: Load) -> None:
        """The trajectory, booked nowhere else, loads its replica from now on."""
        self.by_trajectory[trajectory_id] = load
        load.weight = load.rest_tokens**self.power
        self._add(load, 1.0)

    def forget(self, trajectory_id: TrajectoryId) -> None:
        """It loads none any more; no effect where it did not."""
        load = self.by_trajectory.pop(trajectory_id, None)
        if load is not None:
            self._add(load, -1.0)

    def weigh_by(self, power: float) -> None:
        """Take `power` from now on, for what is booked already as well. Linear in that where it is another."""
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
        # `array[index] += x` makes two numpy scalars on its way.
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
        """s of every replica as it is loaded."""
        if self._stale:
            self._refresh()
        return self._now_s

    def _refresh(self) -> None:
        """What step times are made of is kept: a decision changes two entries at most."""
        for index in self._stale:
            cost, num = self._coefficients[index], self.num.item(index) + self._peers.item(index)
            self._held_tokens[index] = held = self.context_tokens.item(index) + self._peer_tokens.item(index)
            per_seq_limit = self._per_seq_limit.item(index)
            crowded = max(1.0, held * self._per_capacity.item(index), num * per_seq_limit)
            fixed_s = cost.decode_base_s + cost.decode_per_seq_s * num
            step_s = (fixed_s + cost.decode_per_context_token_s * held) * crowded
            self._now_s[index] = step_s * self._factor.item(index)
            self._fixed_s[index] = fixed_s + cost.decode_per_seq_s
            self._least_crowded[index] = max(1.0, (num + 1.0) * per_seq_limit)
        self._stale.clear()

    def with_one_more_s(self, context_tokens: Floats | float) -> Floats:
        """s of every replica with one more trajectory of so much context, a number or [k, 1] for k of them apart."""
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
        """s of the replicas at the indices `at`, [k]; likewise the loads."""
        num, context_tokens = num + self._peers[at], context_tokens + self._peer_tokens[at]
        crowded = np.maximum(
            np.maximum(context_tokens * self._per_capacity[at], num * self._per_seq_limit[at]), 1.0
        )
        step = self._base_s[at] + self._per_seq_s[at] * num + self._per_context_s[at] * context_tokens
        return step * crowded * self._factor[at]

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Learn a replica's speed from a turn; follow replicas and trajectories that come and go."""
        match event:
            case ev.ToolReturned():  # half of all events: not to be compared with all the rest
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
                self._see_peers(view)
                self.see(view)
            case _:
                pass

    def sweep(self, view: ClusterView) -> None:
        """Trajectories that were dropped load nothing; no event says so."""
        live = view.trajectories
        for gone in [known for known in self.by_trajectory if known not in live]:
            self.forget(gone)

    def see(self, view: ClusterView) -> None:
        """Which replicas there are, and which accept turns."""
        if len(self.ids) != len(view.replicas):  # replicas are added, never taken off the list
            ids = self.ids + [replica for replica in view.replicas if replica not in self.index]
            self._grow(ids, [view.replicas[replica].tp for replica in ids])
            self._see_peers(view)
        for index, replica_id in enumerate(self.ids):
            replica = view.replicas[replica_id]
            ready = replica.status is ReplicaStatus.READY
            self.closed[index] = 0.0 if ready else np.inf
            if ready:
                self._per_capacity[index] = 1.0 / max(1, replica.kv_capacity_tokens)
                self._per_seq_limit[index] = 1.0 / max(1, replica.max_num_seqs)
        self.all_open = not self.closed.any()
        self._stale = set(range(len(self.ids)))

    def _see_peers(self, view: ClusterView) -> None:
        """Theirs are taken to hold the context that a trajectory booked here holds on average."""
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
            expected_s = self.now_s().item(index) / self._factor.item(index)  # by its cost alone
            ratio = min(_MAX_FACTOR, max(1 / _MAX_FACTOR, seen_s / expected_s))
            self._factor[index] += (ratio - self._factor[index]) / _MEMORY
            self._stale.add(index)

    def _grow(self, ids: list[ReplicaId], degrees: list[int]) -> None:
        """Take in replicas after those that are known, loaded with nothing and closed until they are seen."""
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
        self._peers, self._peer_tokens = state[12:]  # of other routers
        self._stale = set(range(len(ids)))

    def _cost_of(self, tp: int) -> ReplicaCost:
        """Of a degree that the experiment did not name: the nearest that it did. The speed is learned anyway."""
        return self._costs[min(self._costs, key=lambda known: (abs(log(known / tp)), known))]

"""How loaded each replica is, in the terms that decide how fast it decodes, and how fast that is.

A replica with n trajectories that hold C tokens of context decodes a token for each of them in

    s = (a0 + a1 n + c C) * f * max(1, C / capacity, n / max_num_seqs)        seconds

a0, a1, c: the decode coefficients of its cost (`libra.cost.serving.step_time.ReplicaCost`). f: how much slower it has
been than that, learned from its own turns. The last factor: more than fits takes turns. Trajectories in a tool count
in full, since they come back: counting them half or not at all made longer runs (docs/routing.md).

Trajectories of other routers on the same replicas (`ReplicaView.peer_resident`) count in n, and in C with the mean
context of those booked here; nobody knows how long they go on, so their delay is weighed by nobody.

There is a `ReplicaLoad` for each replica ever seen, in the order of their ids as they came up. The arrays are copies
of these, updated when they are read. Guarantees: the sums are those of the booked trajectories, and no clock that
jumps moves `f` by more than a factor of `_MAX_FACTOR`.
"""

from collections.abc import Mapping
from math import inf, log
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


class ReplicaLoad:
    """One replica's entries of `ReplicaLoads` as plain floats, which are faster to update than array elements."""

    def __init__(self, cost: ReplicaCost) -> None:
        self.base_s: float = cost.decode_base_s
        self.per_seq_s: float = cost.decode_per_seq_s
        self.per_context_s: float = cost.decode_per_context_token_s
        self.prefill_s: float = cost.prefill_per_token_s
        self.num = self.context_tokens = self.weight = self.weight_less = 0.0
        self.peers = self.peer_tokens = 0.0  # of other routers
        self.per_capacity = self.per_seq_limit = 0.0
        self.factor = 1.0
        self.closed = inf

    def step_s(self) -> float:
        """s as it is loaded."""
        num, held = self.num + self.peers, self.context_tokens + self.peer_tokens
        crowded = max(max(1.0, held * self.per_capacity), num * self.per_seq_limit)
        return (self.base_s + self.per_seq_s * num + self.per_context_s * held) * crowded * self.factor

    def with_one_more_s(self, context_tokens: float) -> float:
        """s with one more trajectory of so much context."""
        num, held = self.num + self.peers, self.context_tokens + self.peer_tokens + context_tokens
        crowded = max(max(1.0, held * self.per_capacity), (num + 1.0) * self.per_seq_limit)
        fixed_s = self.base_s + self.per_seq_s * num + self.per_seq_s
        return (held * self.per_context_s + fixed_s) * crowded * self.factor

    def column(self) -> tuple[float, ...]:
        """Its entry in each of the arrays, in the order in which `ReplicaLoads._grow` names them."""
        num = self.num + self.peers
        return (
            self.num, self.context_tokens, self.weight, self.weight_less,
            self.factor, self.closed, self.per_capacity, self.per_seq_limit,
            self.step_s(), self.base_s + self.per_seq_s * num + self.per_seq_s,
            max(1.0, (num + 1.0) * self.per_seq_limit), self.context_tokens + self.peer_tokens,
            self.peers, self.peer_tokens,
        )  # fmt: skip


class ReplicaLoads:
    """See the module. all_open: every replica accepts turns."""

    def __init__(self, costs: Mapping[int, ReplicaCost], power: float) -> None:
        self.power = power
        self.by_trajectory: dict[TrajectoryId, Load] = {}
        self.ids: list[ReplicaId] = []
        self.index: dict[ReplicaId, int] = {}
        self.replicas: list[ReplicaLoad] = []
        self._costs = costs
        self.all_open = True
        self._stale: set[int] = set()  # indices whose array entries are out of date
        self._grow([], [])

    @property
    def num(self) -> Floats:
        """Trajectories booked."""
        self._refresh()
        return self._num

    @property
    def context_tokens(self) -> Floats:
        """Their context."""
        self._refresh()
        return self._context_tokens

    @property
    def weight(self) -> Floats:
        """Sum over them of rest_tokens ** power, of whom a slower step delays."""
        self._refresh()
        return self._weight

    @property
    def weight_less(self) -> Floats:
        """Likewise of rest_tokens ** (power - 1), of whom a pause delays."""
        self._refresh()
        return self._weight_less

    @property
    def closed(self) -> Floats:
        """0 for a replica that accepts turns, infinite for others."""
        self._refresh()
        return self._closed

    def book(self, trajectory_id: TrajectoryId, load: Load) -> None:
        """The trajectory, booked nowhere else, loads its replica from now on."""
        self.by_trajectory[trajectory_id] = load
        load.weight = load.rest_tokens if self.power == 1.0 else load.rest_tokens**self.power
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
        for replica in self.replicas:
            replica.weight = replica.weight_less = 0.0
        for load in self.by_trajectory.values():
            load.weight = load.rest_tokens**power
            self.replicas[load.index].weight += load.weight
            self.replicas[load.index].weight_less += load.weight / load.rest_tokens
        self._stale.update(range(len(self.ids)))

    def _add(self, load: Load, sign: float) -> None:
        replica, weight = self.replicas[load.index], sign * load.weight
        replica.num += sign
        replica.context_tokens += sign * load.context_tokens
        replica.weight += weight
        replica.weight_less += weight / load.rest_tokens
        self._stale.add(load.index)

    def now_s(self) -> Floats:
        """s of every replica as it is loaded."""
        self._refresh()
        return self._now_s

    def _refresh(self) -> None:
        if self._stale:
            for index in self._stale:
                self._state[:, index] = self.replicas[index].column()
            self._stale.clear()

    def with_one_more_s(self, context_tokens: Floats | float) -> Floats:
        """s of every replica with one more trajectory of so much context, a number or [k, 1] for k of them apart."""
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
        self._refresh()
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
            own = self.replicas[index]
            own.closed = 0.0 if ready else inf
            if ready:
                own.per_capacity = 1.0 / max(1, replica.kv_capacity_tokens)
                own.per_seq_limit = 1.0 / max(1, replica.max_num_seqs)
        self.all_open = not any(each.closed for each in self.replicas)
        self._stale.update(range(len(self.ids)))

    def _see_peers(self, view: ClusterView) -> None:
        """Theirs are taken to hold the context that a trajectory booked here holds on average."""
        num = float(self.num.sum())
        mean_tokens = float(self.context_tokens.sum()) / num if num else 0.0
        for own, replica_id in zip(self.replicas, self.ids, strict=True):
            own.peers = float(view.replicas[replica_id].peer_resident)
            own.peer_tokens = own.peers * mean_tokens

    def _learn_speed(self, event: ev.TurnFinished) -> None:
        index = self.index.get(event.replica_id)
        if index is None or event.output_tokens < _MIN_TOKENS:
            return
        seen_s = (event.finished_s - event.first_token_s) / (event.output_tokens - 1)
        if seen_s > 0.0:
            replica = self.replicas[index]
            expected_s = replica.step_s() / replica.factor  # by its cost alone
            ratio = min(_MAX_FACTOR, max(1 / _MAX_FACTOR, seen_s / expected_s))
            replica.factor += (ratio - replica.factor) / _MEMORY
            self._stale.add(index)

    def _grow(self, ids: list[ReplicaId], degrees: list[int]) -> None:
        """Take in replicas after those that are known, loaded with nothing and closed until they are seen."""
        self.replicas += [ReplicaLoad(self._cost_of(tp)) for tp in degrees[len(self.ids) :]]
        self.ids = ids
        self.index = {replica_id: index for index, replica_id in enumerate(ids)}
        self._base_s: Floats = np.array([each.base_s for each in self.replicas])
        self._per_seq_s: Floats = np.array([each.per_seq_s for each in self.replicas])
        self._per_context_s: Floats = np.array([each.per_context_s for each in self.replicas])
        self.prefill_s: Floats = np.array([each.prefill_s for each in self.replicas])
        state = np.zeros((14, len(ids)))
        self._state: Floats = state
        self.all_open = False
        self._num, self._context_tokens, self._weight, self._weight_less = state[:4]
        self._factor, self._closed, self._per_capacity, self._per_seq_limit = state[4:8]
        self._now_s, self._fixed_s, self._least_crowded, self._held_tokens = state[8:12]
        self._peers, self._peer_tokens = state[12:]  # of other routers
        self._stale.update(range(len(ids)))

    def _cost_of(self, tp: int) -> ReplicaCost:
        """Of a degree that the experiment did not name: the nearest that it did. The speed is learned anyway."""
        return self._costs[min(self._costs, key=lambda known: (abs(log(known / float(tp))), known))]

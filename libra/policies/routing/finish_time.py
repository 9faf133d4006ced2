"""Chooses the replica for a trajectory that minimizes the total finish time of all trajectories.

The chosen replica least increases

    F = sum over all trajectories of (expected time to finish) ** power

A trajectory with R tokens left needs R s seconds on a replica whose decode step takes s seconds (defined below).
Suppose that it joins n others, raises s to s', and needs a prefill of P seconds. For power 1, F then grows by

    decoding  =  R s'
    slowdown  =  (s' - s) * the sum of the others' R, weighted by `care`
    prefill   =  P * (1 + n), since all wait for it

The prefill term is the migration cost. P covers the whole prompt, and is zero on the current replica, which
caches the prefix. (The prompt's new part is equally long everywhere.) So that noisy estimates do not cause
oscillation, a trajectory leaves a ready replica only to save more than `min_gain` of the cost of staying.

Engines may be able to copy KV caches (`libra.policies.routing.cache_moves`). If the turn waits V seconds for
the copy, and the fraction m of the context must still be recomputed, the prefill term becomes

    min(P * (1 + n),  m P * (1 + n) + V)

The slowdown term keeps short trajectories off replicas with long ones, and sends long ones where they slow
few others. For a trajectory that already has a replica, it counts at most R tokens per other trajectory,
since the slowdown ends when the trajectory does. Without this cap, half of all cached prefixes were
abandoned. A new trajectory has no cap, as if a successor then took its place.

A larger power favours the longest trajectories. That helps with exact lengths but hurts with estimated ones,
since power 1 needs only their mean (docs/reference/routers.md).

`moves` finds running turns for which another replica has become better, because lengths were mispredicted or
replicas have emptied. Such a turn is aborted, keeps its tokens and is placed again.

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

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from math import inf, log
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from libra.core import events as ev
from libra.core.ids import Place, ReplicaId, ReplicaStatus, TrajectoryId
from libra.core.views import ClusterView, ReplicaView, TrajectoryView
from libra.cost.serving.step_time import ReplicaCost
from libra.workloads.table import Floats, Ints

_AVERAGING_TURNS: Final = 64.0
"""The number of turns over which a replica's decode speed is averaged."""
_MIN_TOKENS: Final = 16
"""The minimum tokens for a turn's decode speed to count. Shorter turns mostly measure waiting and rounding."""
_MAX_FACTOR: Final = 50.0
"""The bound, in either direction, on a replica's ratio of measured to modelled decode time."""

Bools: TypeAlias = npt.NDArray[np.bool_]
PredictRemaining: TypeAlias = Callable[[TrajectoryView, float], float]
"""A function that predicts a trajectory's remaining output tokens, given those generated in its current turn."""

_MIN_REMAINING_TOKENS: Final = 1.0
"""The lower bound on an unfinished trajectory's predicted remaining tokens."""
_SHORTLIST: Final = 1024
"""The number of migration candidates, by largest gain, that are kept after the first move of a pass."""


@dataclass(slots=True, eq=False)
class Load:
    """The load that one trajectory puts on a replica: its predicted remaining tokens and context length.

    Attributes:
        index: The replica's index in the load arrays.
        since_s: When the trajectory was placed there.
    """

    index: int
    remaining_tokens: float
    context_tokens: float
    since_s: float
    weight: float = 0.0  # Set to remaining_tokens ** power by `ReplicaLoads.book`.


class ReplicaLoads:
    """Tracks the trajectories assigned to each replica, and predicts each replica's decode step time.

    Args:
        power: The exponent on each finish time in the sum that routing minimizes.

    Attributes:
        num, context_tokens: Each replica's number of trajectories, and their total context.
        weight: The sum of their remaining tokens ** power, which scales the cost of a slower step.
        weight_less: The sum of their remaining tokens ** (power - 1), which scales the cost of a pause.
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
        load.weight = load.remaining_tokens**self.power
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
            load.weight = load.remaining_tokens**power
            self.weight[load.index] += load.weight
            self.weight_less[load.index] += load.weight / load.remaining_tokens

    def _add(self, load: Load, sign: float) -> None:
        index, weight = load.index, sign * load.weight
        # `array[index] += x` would allocate two numpy scalars.
        num = self.num
        context_tokens = self.context_tokens
        weights = self.weight
        weight_less = self.weight_less
        num[index] = num.item(index) + sign
        context_tokens[index] = context_tokens.item(index) + sign * load.context_tokens
        weights[index] = weights.item(index) + weight
        weight_less[index] = weight_less.item(index) + weight / load.remaining_tokens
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
        """Refresh the router's list of replicas, their capacities, and which of them accept turns."""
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

    def _grow(self, ids: list[ReplicaId], tp_sizes: list[int]) -> None:
        """Extend the arrays for new replicas, which start empty and unavailable until `see` checks them."""
        known = len(self.ids)
        self.ids = ids
        self.index = {replica_id: index for index, replica_id in enumerate(ids)}
        costs = self._coefficients = [self._cost_of(tp) for tp in tp_sizes]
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


class CopyTimes(NamedTuple):
    """The predicted cost of copying a trajectory's KV cache to each replica, as arrays of shape [replicas].

    Attributes:
        visible_s: The next turn's wait for the copy, or infinity if a copy is impossible.
        missing: The fraction of the context that must still be recomputed.
    """

    visible_s: Floats
    missing: Floats


class Chosen(NamedTuple):
    """The replica chosen for a trajectory's next turn.

    Attributes:
        gain: The fraction of the cost of staying that the move saves, or 0 unless it leaves a ready replica.
        by_copy: Whether the gain assumes copying the KV cache first, which is cheaper than a prefill.
    """

    replica_id: ReplicaId
    gain: float
    by_copy: bool


class FinishTimes:
    """Places each trajectory on the replica that least increases the sum of predicted finish times.

    It stores one small record per unfinished trajectory, and arrays over the replicas.

    Args:
        power: The exponent on each finish time, at least 1.
        care: The weight of the delay to other trajectories, at least 0.
        min_gain: The minimum relative gain for a migration, at least 0.
    """

    def __init__(
        self, costs: Mapping[int, ReplicaCost], *, power: float, care: float, min_gain: float
    ) -> None:
        self._care = care
        self._min_gain = min_gain
        self.loads = ReplicaLoads(costs, power)
        """The predicted load assigned to each replica."""

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Update the replicas' loads and speeds. Call this on every event, before `choose`."""
        self.loads.on_event(event, view)

    def choose(
        self,
        now: float,
        trajectory: TrajectoryView,
        remaining_tokens: float,
        view: ClusterView,
        copies: CopyTimes | None = None,
    ) -> Chosen | None:
        """Choose the replica for a trajectory's next turn, or return None if no replica is ready.

        The trajectory's load counts against the chosen replica, if any, until its next choice.

        Args:
            remaining_tokens: The predicted output tokens until the trajectory ends.
            copies: The cost of copying its KV cache to each of `loads.ids`, or None if that is impossible.
        """
        loads = self.loads
        if len(loads.ids) != len(view.replicas):
            loads.see(view)
        loads.forget(trajectory.trajectory_id)
        remaining_tokens = max(_MIN_REMAINING_TOKENS, remaining_tokens)
        context_tokens = trajectory.prompt_tokens + remaining_tokens / 2
        home = loads.index.get(trajectory.replica_id)
        growth, by_copy = self._growth(
            remaining_tokens, context_tokens, trajectory.prompt_tokens, home, copies
        )
        best = self._best(growth, home, view)
        if best is None:
            return None
        gain = 0.0
        if home is not None and best != home and growth.item(home) < inf:
            gain = 1.0 - growth.item(best) / growth.item(home)
        loads.book(trajectory.trajectory_id, Load(best, remaining_tokens, context_tokens, now))
        return Chosen(loads.ids[best], gain, by_copy is not None and best != home and bool(by_copy[best]))

    def _best(self, growth: Floats, home: int | None, view: ClusterView) -> int | None:
        loads = self.loads
        if not loads.ids:
            return None
        for _ in range(2):
            best = int(growth.argmin())
            if home is not None and growth.item(home) * (1.0 - self._min_gain) <= growth.item(best):
                best = home
            if growth.item(best) < inf and view.replicas[loads.ids[best]].status is ReplicaStatus.READY:
                return best
            loads.see(view)  # Another policy's action has made the replica unavailable.
            growth += loads.closed
        return None

    def _growth(
        self,
        remaining: float,
        context_tokens: float,
        prompt_tokens: int,
        home: int | None,
        copies: CopyTimes | None,
    ) -> tuple[Floats, Bools | None]:
        """Return how much a trajectory would add to the sum of all finish times ** power, on each replica.

        Args:
            remaining: Its predicted remaining tokens.
            home: The index of its current replica.

        Returns:
            The increases, in seconds ** power and infinite for unavailable replicas, and a mask of
                the replicas for which a KV copy is cheaper than a prefill.
        """
        loads = self.loads
        num, now_s = loads.num, loads.now_s()
        then_s = loads.with_one_more_s(context_tokens)
        prefill_s = loads.prefill_s * prompt_tokens
        own, others = remaining**loads.power, loads.weight
        if home is not None:
            prefill_s[home] = 0.0
            others = np.minimum(others, num * own)
        growth = self._decode_cost(then_s, now_s, own, others)
        if not loads.all_open:
            growth += loads.closed
        waits = self._prefill_cost(then_s, prefill_s, remaining)
        by_copy = None
        if copies is not None:
            waited = copies.missing * waits + self._own_wait(then_s, copies.visible_s, remaining)
            by_copy = waited < waits
            np.minimum(waits, waited, out=waits)
        growth += waits
        return growth, by_copy

    def _decode_cost(self, then_s: Floats, without_s: Floats, own: Floats | float, others: Floats) -> Floats:
        """Return what a trajectory adds to the total finish time by decoding and by slowing down the others.

        Args:
            then_s, without_s: The decode step time with and without the trajectory.
            own: Its remaining tokens ** power.
            others: The sum of remaining tokens ** power over the replica's other trajectories.
        """
        power, care = self.loads.power, self._care
        if care != 1.0:
            others = care * others
        if power == 1.0:
            delay = then_s - without_s
            delay *= others
            delay += then_s * own
            return delay
        return then_s**power * (own + others) - without_s**power * others

    def _prefill_cost(self, then_s: Floats, prefill_s: Floats, remaining: Floats | float) -> Floats:
        """Return what a prefill adds to the total finish time, by delaying every trajectory on the replica."""
        loads, power = self.loads, self.loads.power
        if power == 1.0:
            return prefill_s * (loads.num + 1.0)
        return power * then_s ** (power - 1.0) * prefill_s * (remaining ** (power - 1.0) + loads.weight_less)

    def _own_wait(self, then_s: Floats, wait_s: Floats, remaining: float) -> Floats:
        """Return what a wait that delays only one trajectory adds to the total finish time."""
        power = self.loads.power
        return (
            wait_s if power == 1.0 else power * then_s ** (power - 1.0) * remaining ** (power - 1.0) * wait_s
        )

    def moves(
        self, now: float, view: ClusterView, remaining_of: PredictRemaining, min_gain: float, limit: int
    ) -> Iterator[tuple[TrajectoryView, ReplicaId, float]]:
        """Yield up to `limit` mid-turn migrations as (trajectory, target replica, relative gain), best first.

        The load estimates of running turns are refreshed first. The first move costs O(trajectories x
        replicas), and each further one O(`_SHORTLIST` x replicas).
        """
        loads = self.loads
        turning = self._generating(view) if limit else []
        if not turning:
            return
        at = np.array([loads.by_trajectory[t.trajectory_id].index for t in turning])
        done = np.array([now - loads.by_trajectory[t.trajectory_id].since_s for t in turning])
        # Cap the estimated progress at the context limit, in case the clock jumped or an engine is stuck.
        max_new_tokens = np.array(
            [view.replicas[t.replica_id].max_model_len - t.prompt_tokens for t in turning]
        )
        done = np.minimum(np.maximum(done, 0.0) / loads.now_s()[at], max_new_tokens)
        for trajectory, tokens in zip(turning, done.tolist(), strict=True):
            self._update_load(
                trajectory, tokens, max(_MIN_REMAINING_TOKENS, remaining_of(trajectory, tokens))
            )
        prompt = np.array([t.prompt_tokens for t in turning]) + done
        yield from self._best_moves(now, turning, prompt, min_gain, limit)

    def _best_moves(
        self, now: float, turning: list[TrajectoryView], prompt_tokens: Floats, min_gain: float, limit: int
    ) -> Iterator[tuple[TrajectoryView, ReplicaId, float]]:
        """Greedily yield the best mid-turn migrations, one at a time, since each changes the loads."""
        loads = self.loads
        known = [loads.by_trajectory[t.trajectory_id] for t in turning]
        at = np.array([load.index for load in known])
        remaining = np.array([load.remaining_tokens for load in known])
        context = np.array([load.context_tokens for load in known])
        rows = np.arange(len(turning))  # The candidates that may still move.
        for _ in range(min(limit, len(turning), _SHORTLIST)):
            stay, go = self._stay_and_move_costs(
                at[rows], remaining[rows], context[rows], prompt_tokens[rows]
            )
            gain = np.where(go < stay[:, None] * (1.0 - min_gain), stay[:, None] - go, 0.0)
            which, to = divmod(int(gain.argmax()), len(loads.ids))
            if not gain[which, to] > 0.0:
                return
            row = int(rows[which])
            trajectory, old = turning[row], known[row]
            loads.forget(trajectory.trajectory_id)
            loads.book(trajectory.trajectory_id, Load(to, old.remaining_tokens, old.context_tokens, now))
            if loads.ids[old.index] == trajectory.replica_id:  # Otherwise its abort is already in flight.
                yield trajectory, loads.ids[to], float(gain[which, to] / stay[which])
            if len(rows) > _SHORTLIST:
                rows = np.sort(rows[np.argsort(-gain.max(axis=1), kind="stable")[:_SHORTLIST]])
            rows = rows[rows != row]

    def _generating(self, view: ClusterView) -> list[TrajectoryView]:
        """Return the tracked trajectories that are generating on an available replica."""
        loads = self.loads
        loads.sweep(view)
        found = [view.trajectories[known] for known in loads.by_trajectory]
        return [
            t
            for t in found
            if t.place is Place.GENERATING and loads.closed[loads.by_trajectory[t.trajectory_id].index] == 0.0
        ]

    def _update_load(self, trajectory: TrajectoryView, done_tokens: float, remaining_tokens: float) -> None:
        """Update a running trajectory's remaining tokens and context size in its replica's load.

        The turn's start time is kept, for the next estimate of its progress.
        """
        loads = self.loads
        old = loads.by_trajectory[trajectory.trajectory_id]
        loads.forget(trajectory.trajectory_id)
        context_tokens = trajectory.prompt_tokens + done_tokens + remaining_tokens / 2
        loads.book(
            trajectory.trajectory_id,
            Load(old.index, remaining_tokens, context_tokens, old.since_s),
        )

    def _stay_and_move_costs(
        self, at: Ints, remaining: Floats, context: Floats, prompt_tokens: Floats
    ) -> tuple[Floats, Floats]:
        """Return what each trajectory adds to the total finish time if it stays, and if it moves to each replica.

        The shapes are [trajectories] and [trajectories, replicas].
        """
        loads = self.loads
        own, num, now_s = remaining**loads.power, loads.num, loads.now_s()
        without_s = loads.step_s_at(at, num[at] - 1.0, loads.context_tokens[at] - context)
        beside = np.minimum(loads.weight[at] - own, (num[at] - 1.0) * own)
        stay = self._decode_cost(now_s[at], without_s, own, beside)
        then_s = loads.with_one_more_s(context[:, None])
        there = np.minimum(loads.weight, num * own[:, None])
        go = self._decode_cost(then_s, now_s, own[:, None], there)
        go += self._prefill_cost(then_s, loads.prefill_s * prompt_tokens[:, None], remaining[:, None])
        go += loads.closed
        go[np.arange(len(at)), at] = np.inf
        return stay, go

"""Chooses the replica for a trajectory that minimizes the total finish time of all trajectories.

The chosen replica least increases

    F = sum over all trajectories of (expected time to finish) ** power

A trajectory with R tokens left needs R s seconds on a replica whose decode step takes s seconds
(`libra.policies.routing.replica_loads`). Suppose that it joins n others, raises s to s', and needs a prefill
of P seconds. For power 1, F then grows by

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
"""

from collections.abc import Callable, Iterator, Mapping
from math import inf
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from libra.core import events as ev
from libra.core.ids import Place, ReplicaId, ReplicaStatus
from libra.core.views import ClusterView, TrajectoryView
from libra.cost.serving.step_time import ReplicaCost
from libra.policies.routing.replica_loads import Floats, Ints, Load, ReplicaLoads

Bools: TypeAlias = npt.NDArray[np.bool_]
RestOf: TypeAlias = Callable[[TrajectoryView, float], float]
"""A function that predicts a trajectory's remaining output tokens, given those generated in its current turn."""

_MIN_REMAINING_TOKENS: Final = 1.0
"""The lower bound on an unfinished trajectory's predicted remaining tokens."""
_SHORTLIST: Final = 1024
"""The number of migration candidates, by largest gain, that are kept after the first move of a pass."""


class CopyPrices(NamedTuple):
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
        gain: The fraction of the cost of staying that the move saves, or 0 without a move.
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
        self._loads = ReplicaLoads(costs, power)

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Update the replicas' loads and speeds. Call this on every event, before `choose`."""
        self._loads.on_event(event, view)

    @property
    def loads(self) -> ReplicaLoads:
        """The predicted load assigned to each replica."""
        return self._loads

    def choose(
        self,
        now: float,
        trajectory: TrajectoryView,
        rest_tokens: float,
        view: ClusterView,
        copies: CopyPrices | None = None,
    ) -> Chosen | None:
        """Choose the replica for a trajectory's next turn, or return None if no replica is ready.

        The trajectory's load counts against the chosen replica, if any, until its next choice.

        Args:
            rest_tokens: The predicted output tokens until the trajectory ends.
            copies: The cost of copying its KV cache to each of `loads.ids`, or None if that is impossible.
        """
        loads = self._loads
        if len(loads.ids) != len(view.replicas):
            loads.see(view)
        loads.forget(trajectory.trajectory_id)
        rest_tokens = max(_MIN_REMAINING_TOKENS, rest_tokens)
        context_tokens = trajectory.prompt_tokens + rest_tokens / 2
        home = loads.index.get(trajectory.replica_id)
        growth, by_copy = self._growth(rest_tokens, context_tokens, trajectory.prompt_tokens, home, copies)
        best = self._best(growth, home, view)
        if best is None:
            return None
        gain = 0.0
        if home is not None and best != home and growth.item(home) < inf:
            gain = 1.0 - growth.item(best) / growth.item(home)
        loads.book(trajectory.trajectory_id, Load(best, rest_tokens, context_tokens, now))
        return Chosen(loads.ids[best], gain, by_copy is not None and best != home and bool(by_copy[best]))

    def _best(self, growth: Floats, home: int | None, view: ClusterView) -> int | None:
        loads = self._loads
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
        rest: float,
        context_tokens: float,
        prompt_tokens: int,
        home: int | None,
        copies: CopyPrices | None,
    ) -> tuple[Floats, Bools | None]:
        """Return how much a trajectory would add to the sum of all finish times ** power, on each replica.

        Args:
            rest: Its predicted remaining tokens.
            home: The index of its current replica.

        Returns:
            The increases, in seconds ** power and infinite for unavailable replicas, and a mask of
                the replicas for which a KV copy is cheaper than a prefill.
        """
        loads = self._loads
        num, now_s = loads.num, loads.now_s()
        then_s = loads.with_one_more_s(context_tokens)
        prefill_s = loads.prefill_s * prompt_tokens
        own, others = rest**loads.power, loads.weight
        if home is not None:
            prefill_s[home] = 0.0
            others = np.minimum(others, num * own)
        growth = self._decode_cost(then_s, now_s, own, others)
        if not loads.all_open:
            growth += loads.closed
        waits = self._prefill_cost(then_s, prefill_s, rest)
        by_copy = None
        if copies is not None:
            waited = copies.missing * waits + self._own_wait(then_s, copies.visible_s, rest)
            by_copy = waited < waits
            np.minimum(waits, waited, out=waits)
        growth += waits
        return growth, by_copy

    def _decode_cost(self, then_s: Floats, without_s: Floats, own: Floats | float, others: Floats) -> Floats:
        """Return what a trajectory adds to the total finish time by decoding and by slowing down the others.

        Args:
            then_s, without_s: The decode step time with and without the trajectory.
            own: Its remaining tokens ** power.
            others: The same, summed over the replica's other trajectories.
        """
        power, care = self._loads.power, self._care
        if care != 1.0:
            others = care * others
        if power == 1.0:
            delay = then_s - without_s
            delay *= others
            delay += then_s * own
            return delay
        return then_s**power * (own + others) - without_s**power * others

    def _prefill_cost(self, then_s: Floats, prefill_s: Floats, rest: Floats | float) -> Floats:
        """Return what a prefill adds to the total finish time, by delaying every trajectory on the replica."""
        loads, power = self._loads, self._loads.power
        if power == 1.0:
            return prefill_s * (loads.num + 1.0)
        return power * then_s ** (power - 1.0) * prefill_s * (rest ** (power - 1.0) + loads.weight_less)

    def _own_wait(self, then_s: Floats, wait_s: Floats, rest: float) -> Floats:
        """Return what a wait that delays only one trajectory adds to the total finish time."""
        power = self._loads.power
        return wait_s if power == 1.0 else power * then_s ** (power - 1.0) * rest ** (power - 1.0) * wait_s

    def moves(
        self, now: float, view: ClusterView, rest_of: RestOf, min_gain: float, limit: int
    ) -> Iterator[tuple[TrajectoryView, ReplicaId, float]]:
        """Yield up to `limit` mid-turn migrations as (trajectory, target replica, relative gain), best first.

        The load estimates of running turns are refreshed first. The first move costs O(trajectories x
        replicas), and each further one O(`_SHORTLIST` x replicas).
        """
        loads = self._loads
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
            self._update_load(trajectory, tokens, max(_MIN_REMAINING_TOKENS, rest_of(trajectory, tokens)))
        prompt = np.array([t.prompt_tokens for t in turning]) + done
        yield from self._best_moves(now, turning, prompt, min_gain, limit)

    def _best_moves(
        self, now: float, turning: list[TrajectoryView], prompt_tokens: Floats, min_gain: float, limit: int
    ) -> Iterator[tuple[TrajectoryView, ReplicaId, float]]:
        """Greedily yield the best mid-turn migrations, one at a time, since each changes the loads."""
        loads = self._loads
        known = [loads.by_trajectory[t.trajectory_id] for t in turning]
        at = np.array([load.index for load in known])
        rest = np.array([load.rest_tokens for load in known])
        context = np.array([load.context_tokens for load in known])
        rows = np.arange(len(turning))  # The candidates that may still move.
        for _ in range(min(limit, len(turning), _SHORTLIST)):
            stay, go = self._stay_and_move_costs(at[rows], rest[rows], context[rows], prompt_tokens[rows])
            gain = np.where(go < stay[:, None] * (1.0 - min_gain), stay[:, None] - go, 0.0)
            which, to = divmod(int(gain.argmax()), len(loads.ids))
            if not gain[which, to] > 0.0:
                return
            row = int(rows[which])
            trajectory, old = turning[row], known[row]
            loads.forget(trajectory.trajectory_id)
            loads.book(trajectory.trajectory_id, Load(to, old.rest_tokens, old.context_tokens, now))
            if loads.ids[old.index] == trajectory.replica_id:  # Otherwise its abort is already in flight.
                yield trajectory, loads.ids[to], float(gain[which, to] / stay[which])
            if len(rows) > _SHORTLIST:
                rows = np.sort(rows[np.argsort(-gain.max(axis=1), kind="stable")[:_SHORTLIST]])
            rows = rows[rows != row]

    def _generating(self, view: ClusterView) -> list[TrajectoryView]:
        """Return the tracked trajectories that are generating on an available replica."""
        loads = self._loads
        loads.sweep(view)
        found = [view.trajectories[known] for known in loads.by_trajectory]
        return [
            t
            for t in found
            if t.place is Place.GENERATING and loads.closed[loads.by_trajectory[t.trajectory_id].index] == 0.0
        ]

    def _update_load(self, trajectory: TrajectoryView, done_tokens: float, rest_tokens: float) -> None:
        """Update a running trajectory's remaining tokens and context size in its replica's load.

        The turn's start time is kept, for the next estimate of its progress.
        """
        loads = self._loads
        old = loads.by_trajectory[trajectory.trajectory_id]
        loads.forget(trajectory.trajectory_id)
        context_tokens = trajectory.prompt_tokens + done_tokens + rest_tokens / 2
        loads.book(
            trajectory.trajectory_id,
            Load(old.index, rest_tokens, context_tokens, old.since_s),
        )

    def _stay_and_move_costs(
        self, at: Ints, rest: Floats, context: Floats, prompt_tokens: Floats
    ) -> tuple[Floats, Floats]:
        """Return what each trajectory adds to the total finish time if it stays, and if it moves to each replica.

        The shapes are [trajectories] and [trajectories, replicas].
        """
        loads = self._loads
        own, num, now_s = rest**loads.power, loads.num, loads.now_s()
        without_s = loads.step_s_at(at, num[at] - 1.0, loads.context_tokens[at] - context)
        beside = np.minimum(loads.weight[at] - own, (num[at] - 1.0) * own)
        stay = self._decode_cost(now_s[at], without_s, own, beside)
        then_s = loads.with_one_more_s(context[:, None])
        there = np.minimum(loads.weight, num * own[:, None])
        go = self._decode_cost(then_s, now_s, own[:, None], there)
        go += self._prefill_cost(then_s, loads.prefill_s * prompt_tokens[:, None], rest[:, None])
        go += loads.closed
        go[np.arange(len(at)), at] = np.inf
        return stay, go

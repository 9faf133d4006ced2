"""Where a trajectory should go so that all of them finish soonest.

Replica r decodes a token for each of its trajectories in s(r) seconds (`libra.policies.routing.replica_loads`), so
one that still generates R tokens there needs R s(r), and those on r together s(r) * sum R. The choice is the replica
where

    F = sum over all trajectories of (expected time to their finish) ** power

grows least. For power 1, with s' the step time once it is there, P(r) the seconds of its prefill, n those there:

    growth at r  =  R s'(r)                  its own decoding
                  + (s'(r) - s(r)) * sum R   the delay of those there, times `care`
                  + P(r) * (1 + n)           everybody there waits for its prefill

P is that of the whole prompt where the prefix is not cached, and nothing at its home (the new part of the prompt is
as long anywhere): the price of moving. Who has a home that is ready leaves it only for a gain above `min_gain`
of what staying would cost, so that estimates that wobble do not move it to and fro. Where engines can copy a cache
(`libra.policies.routing.cache_moves`) the price is that of the copy if this is less: with V(r) the seconds for which
the turn waits for it, and m the share of the context that has to be computed there all the same,

    growth at r  =  ... + min(P(r) * (1 + n),  m P(r) * (1 + n) + V(r))

For one that has a home the second term counts each other with no more than the R tokens that it is there to delay:
its place is as if taken by the next where it came new. Without this bound half of all cached prefixes were given up.

The second term keeps short trajectories off replicas where long ones live, which then decode faster, and sends long
ones where few are slowed. A larger power weighs the longest more: good for exact lengths, and bad for estimated ones,
whose mean is all that the sum at power 1 takes (docs/reference/routers.md).

`moves` looks for trajectories in the middle of a turn for which another replica has become better: lengths that were
not foreseen, or replicas that have emptied. The turn is aborted, keeps its tokens and is placed anew.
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
"""Expected tokens that a trajectory still generates, given how many it has generated in the turn under way."""

_LEAST_TOKENS: Final = 1.0
"""A trajectory that is not over has this much left at least."""
_SHORTLIST: Final = 1024
"""Trajectories that are still looked at after the first of several moves: those that had most to gain."""


class CopyPrices(NamedTuple):
    """Of bringing a trajectory's cache to each replica, [replicas].

    visible_s: seconds that its next turn has to wait for the copy; infinite where it cannot be made. missing: share
    of the context that has to be computed there all the same.
    """

    visible_s: Floats
    missing: Floats


class Chosen(NamedTuple):
    """gain: by what share this is cheaper than staying, 0 where it stays. by_copy: what it moves for holds if its
    cache is copied there first, which is cheaper than a prefill."""

    replica_id: ReplicaId
    gain: float
    by_copy: bool


class FinishTimes:
    """See the module. Memory: one small record a live trajectory, arrays over replicas.

    power: >= 1. care: weight of the others' delay, >= 0. min_gain: least gain of a move as a share, >= 0.
    """

    def __init__(
        self, costs: Mapping[int, ReplicaCost], *, power: float, care: float, min_gain: float
    ) -> None:
        self._care = care
        self._min_gain = min_gain
        self._loads = ReplicaLoads(costs, power)

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Follow the cluster; to be called with every event, before `choose`."""
        self._loads.on_event(event, view)

    @property
    def loads(self) -> ReplicaLoads:
        """What is booked on each replica."""
        return self._loads

    def choose(
        self,
        now: float,
        trajectory: TrajectoryView,
        rest_tokens: float,
        view: ClusterView,
        copies: CopyPrices | None = None,
    ) -> Chosen | None:
        """The replica for the next turn.

        rest_tokens: what it is expected to generate from here to its end. copies: what bringing its cache along
        would cost, for each of `loads.ids`; None where that cannot be done. Its load is booked there until the next
        choice for the same trajectory. `None` while no replica is ready; then nothing is booked.
        """
        loads = self._loads
        if len(loads.ids) != len(view.replicas):
            loads.see(view)
        loads.forget(trajectory.trajectory_id)
        rest_tokens = max(_LEAST_TOKENS, rest_tokens)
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
            loads.see(view)  # another policy's action has closed it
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
        """What F grows by on each replica, in (token seconds) ** power; infinite on those that are closed.

        And where a copy of the cache is the cheaper way to get there.
        """
        loads = self._loads
        num, now_s = loads.num, loads.now_s()
        then_s = loads.with_one_more_s(context_tokens)
        prefill_s = loads.prefill_s * prompt_tokens
        own, others = rest**loads.power, loads.weight
        if home is not None:
            prefill_s[home] = 0.0
            others = np.minimum(others, num * own)
        growth = self._decoding(then_s, now_s, own, others)
        if not loads.all_open:
            growth += loads.closed
        waits = self._waits(then_s, prefill_s, rest)
        by_copy = None
        if copies is not None:
            waited = copies.missing * waits + self._own_wait(then_s, copies.visible_s, rest)
            by_copy = waited < waits
            np.minimum(waits, waited, out=waits)
        growth += waits
        return growth, by_copy

    def _decoding(self, then_s: Floats, without_s: Floats, own: Floats | float, others: Floats) -> Floats:
        """F of one's own decoding, and the delay of others: steps take `then_s` with one, and `without_s` else.

        own, others: rest tokens to the power of F.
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

    def _waits(self, then_s: Floats, prefill_s: Floats, rest: Floats | float) -> Floats:
        """F of a prefill that everybody there waits for."""
        loads, power = self._loads, self._loads.power
        if power == 1.0:
            return prefill_s * (loads.num + 1.0)
        return power * then_s ** (power - 1.0) * prefill_s * (rest ** (power - 1.0) + loads.weight_less)

    def _own_wait(self, then_s: Floats, wait_s: Floats, rest: float) -> Floats:
        """F of a wait that delays nobody else."""
        power = self._loads.power
        return wait_s if power == 1.0 else power * then_s ** (power - 1.0) * rest ** (power - 1.0) * wait_s

    def moves(
        self, now: float, view: ClusterView, rest_of: RestOf, min_gain: float, limit: int
    ) -> Iterator[tuple[TrajectoryView, ReplicaId, float]]:
        """Trajectories in mid-turn to place anew, where, and the share gained: at most `limit`, best first.

        Brings what is booked for those in mid-turn up to date first. Linear in trajectories times replicas;
        each further move in `_SHORTLIST` times replicas.
        """
        loads = self._loads
        turning = self._turning(view) if limit else []
        if not turning:
            return
        at = np.array([loads.by_trajectory[t.trajectory_id].index for t in turning])
        done = np.array([now - loads.by_trajectory[t.trajectory_id].since_s for t in turning])
        # At most what its context has room for, whatever a clock that jumped or an engine that is stuck makes of it.
        room = np.array([view.replicas[t.replica_id].max_model_len - t.prompt_tokens for t in turning])
        done = np.minimum(np.maximum(done, 0.0) / loads.now_s()[at], room)
        for trajectory, tokens in zip(turning, done.tolist(), strict=True):
            self._rebook(trajectory, tokens, max(_LEAST_TOKENS, rest_of(trajectory, tokens)))
        prompt = np.array([t.prompt_tokens for t in turning]) + done
        yield from self._best_moves(now, turning, prompt, min_gain, limit)

    def _best_moves(
        self, now: float, turning: list[TrajectoryView], prompt_tokens: Floats, min_gain: float, limit: int
    ) -> Iterator[tuple[TrajectoryView, ReplicaId, float]]:
        """One after another, since each changes the loads."""
        loads = self._loads
        known = [loads.by_trajectory[t.trajectory_id] for t in turning]
        at = np.array([load.index for load in known])
        rest = np.array([load.rest_tokens for load in known])
        context = np.array([load.context_tokens for load in known])
        rows = np.arange(len(turning))  # those that may still move
        for _ in range(min(limit, len(turning), _SHORTLIST)):
            stay, go = self._growths(at[rows], rest[rows], context[rows], prompt_tokens[rows])
            gain = np.where(go < stay[:, None] * (1.0 - min_gain), stay[:, None] - go, 0.0)
            which, to = divmod(int(gain.argmax()), len(loads.ids))
            if not gain[which, to] > 0.0:
                return
            row = int(rows[which])
            trajectory, old = turning[row], known[row]
            loads.forget(trajectory.trajectory_id)
            loads.book(trajectory.trajectory_id, Load(to, old.rest_tokens, old.context_tokens, now))
            if loads.ids[old.index] == trajectory.replica_id:  # else its abort is under way already
                yield trajectory, loads.ids[to], float(gain[which, to] / stay[which])
            if len(rows) > _SHORTLIST:
                rows = np.sort(rows[np.argsort(-gain.max(axis=1), kind="stable")[:_SHORTLIST]])
            rows = rows[rows != row]

    def _turning(self, view: ClusterView) -> list[TrajectoryView]:
        """Booked trajectories in mid-turn on a replica that is open."""
        loads = self._loads
        loads.sweep(view)
        found = [view.trajectories[known] for known in loads.by_trajectory]
        return [
            t
            for t in found
            if t.place is Place.GENERATING and loads.closed[loads.by_trajectory[t.trajectory_id].index] == 0.0
        ]

    def _rebook(self, trajectory: TrajectoryView, done_tokens: float, rest_tokens: float) -> None:
        """What it has left and holds by now. The start of the turn stays, for the next estimate of its progress."""
        loads = self._loads
        old = loads.by_trajectory[trajectory.trajectory_id]
        loads.forget(trajectory.trajectory_id)
        context_tokens = trajectory.prompt_tokens + done_tokens + rest_tokens / 2
        loads.book(
            trajectory.trajectory_id,
            Load(old.index, rest_tokens, context_tokens, old.since_s),
        )

    def _growths(
        self, at: Ints, rest: Floats, context: Floats, prompt_tokens: Floats
    ) -> tuple[Floats, Floats]:
        """What F owes to each being where it is, [trajectories], and would elsewhere, [trajectories, replicas]."""
        loads = self._loads
        own, num, now_s = rest**loads.power, loads.num, loads.now_s()
        without_s = loads.step_s_at(at, num[at] - 1.0, loads.context_tokens[at] - context)
        beside = np.minimum(loads.weight[at] - own, (num[at] - 1.0) * own)
        stay = self._decoding(now_s[at], without_s, own, beside)
        then_s = loads.with_one_more_s(context[:, None])
        there = np.minimum(loads.weight, num * own[:, None])
        go = self._decoding(then_s, now_s, own[:, None], there)
        go += self._waits(then_s, loads.prefill_s * prompt_tokens[:, None], rest[:, None])
        go += loads.closed
        go[np.arange(len(at)), at] = np.inf
        return stay, go

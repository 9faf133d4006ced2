"""Libra's own GPU allocator, and the default, which shares rollout GPUs by pipeline weight."""

from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from math import inf
from typing import TypeAlias

from libra.fleet.allocators.draft import Draft, barred, ranks_on, serve_gangs
from libra.fleet.allocators.holders import Holder, Holders, Place, Refusal
from libra.fleet.fair_shares import next_told_s
from libra.fleet.pipeline import GpuSet
from libra.fleet.view import FleetPlan, FleetView

Victims: TypeAlias = list[tuple[str, int]]
"""The replicas to put to sleep, as (pipeline id, rank) pairs."""


@dataclass(frozen=True, slots=True)
class FairShareConfig:
    """Options of the allocator that divides rollout GPUs by the pipelines' weights."""

    min_hold_s: float = 20.0
    """The minimum time that a replica still in demand serves before another pipeline's rollout may take its GPUs."""
    turn_s: float = 90.0
    """The time slice of replicas that rotate between pipelines. It is extended to at least nine times the
    time to sleep and wake.
    """
    priority_level_s: float = 30.0
    """The head start, in seconds of waiting, that a non-rollout GPU request gets for each level of higher
    priority. Keep it below a typical train step.
    """

    def __post_init__(self) -> None:
        if not self.min_hold_s > 0:
            raise ValueError(f"min_hold_s: {self.min_hold_s} must be above 0, or ranks move without end")
        if not self.turn_s >= self.min_hold_s:
            raise ValueError(f"turn_s: {self.turn_s} must be at least min_hold_s, {self.min_hold_s}")
        if not self.priority_level_s >= 0:
            raise ValueError(f"priority_level_s: {self.priority_level_s} must be at least 0")


class FairShare:
    """An allocator that shares rollout GPUs by pipeline weight, moving replicas only if that pays off.

    1. All-or-nothing requests, such as a trainer's, go first (`serve_gangs`). A request that can start preempts
       the replicas on its GPUs. A blocked request gets a reservation and preempts nothing.
    2. A pipeline that is rolling out wants all its replicas, but at most one per remaining trajectory. GPUs
       that no pipeline wants stay where they are.
    3. The next replica goes to the pipeline with the fewest GPUs per weight. Ties go to the pipeline that has
       been without GPUs longest. It takes free GPUs first, then those of unneeded replicas, then those of a
       better-served pipeline.
    4. The better-served pipeline yields immediately, unless that would leave it worse off than the recipient.
       In that case the two take turns with the GPUs, so that their average shares are equal. With more
       pipelines than replicas, all replicas rotate, so no pipeline starves.
    5. A pipeline gets a second or later replica only if its rollout then finishes sooner. A replica taken
       from another pipeline must also be useful for longer than the move takes. A first replica needs to meet
       neither condition. Another rollout may take a needed replica's GPUs only once it has served for `min_hold_s`.
    6. Placement prefers GPUs that no other pipeline may use, then GPUs on which no other pipeline trains,
       then GPUs with the fewest in-flight tokens.

    Remaining work does not raise a share, so larger batches earn no extra GPUs.
    """

    minds_progress = False

    def __init__(self, config: FairShareConfig | None = None) -> None:
        self._config = config or FairShareConfig()
        self._holders: Holders | None = None

    def decide(self, view: FleetView) -> FleetPlan:
        """Return a plan that serves waiting GPU requests first, and then rebalances rollout replicas."""
        config = self._config
        draft = Draft(view)
        reservations = serve_gangs(draft, config.priority_level_s)
        reserved, look_again_s = barred(view, reservations, config.min_hold_s)
        if self._holders is None or not self._holders.are_of(view):
            self._holders = Holders(view, config.turn_s)
        rollout = Rollout(draft, self._holders, reserved, config.min_hold_s)
        rollout.share_out()
        return draft.plan(min(look_again_s, rollout.look_again_s))


class Rollout:
    """One pass of the fair-share allocator that distributes rollout replicas among pipelines.

    Args:
        barred: The GPUs on which no replica may wake.
        min_hold_s: The minimum time that a needed replica serves before another rollout may preempt it.

    Attributes:
        look_again_s: When to rerun the allocator, because a move that is not allowed yet may be by then.
    """

    def __init__(self, draft: Draft, holders: Holders, barred: GpuSet, min_hold_s: float) -> None:
        holders.read(draft)
        holders.set_sources(draft.room, holders.spare, barred)
        self._draft = draft
        self._now_s = draft.view.now_s
        self._holders, self._spare, self._claims = holders, holders.spare, holders.claims
        self._barred = barred
        self._min_hold_s = min_hold_s
        # This round's candidate replicas, by taker and giver.
        self._offers: dict[str, dict[str, list[int]]] = {}
        self._until_s = inf  # When the current attempt could have a different outcome.
        self.look_again_s = next_told_s(self._now_s) if len(holders.wanting) > 1 else inf

    def share_out(self) -> None:
        """Give replicas one at a time to the pipeline with the fewest GPUs per weight, until none can get more.

        This runs in rounds, because a pipeline that got nothing may succeed once others have more.
        """
        while self._round():
            self._offers.clear()

    def _round(self) -> bool:
        """Offer replicas to the pipelines that want more, and return whether any got one.

        Pipelines whose last failed attempt would fail again are skipped.
        """
        has_moved, wanting, refusals = False, self._holders.wanting, self._holders.refusals
        self._holders.withdrawn.clear()
        self._queue = [one.place for one in wanting.values() if one not in refusals and one.have < one.wants]
        heapify(self._queue)
        furthest: Place | None = None
        while self._queue:
            place = heappop(self._queue)
            # A pipeline that loses a replica is requeued further ahead.
            if furthest is None or place > furthest:
                furthest = place
            taker = wanting[place[-1]]
            if taker.have < taker.wants and place == taker.place and self._try_allocate(taker):
                has_moved = True
                self._requeue_invalidated(furthest)
        self.look_again_s = min([self.look_again_s, *[one.until_s for one in refusals.values()]])
        return has_moved

    def _requeue_invalidated(self, furthest: Place) -> None:
        """Requeue pipelines that failed to get a replica earlier, but may succeed after the latest move.

        Args:
            furthest: The queue position that this round has reached. Pipelines up to there have had their
                turn, and wait for the next round.
        """
        while self._holders.withdrawn:
            refusal = self._holders.withdrawn.pop()
            if refusal.place > furthest:
                heappush(self._queue, refusal.place)
                continue
            self.look_again_s = min(self.look_again_s, refusal.until_s)
            if refusal.givers:
                self._offers[refusal.place[-1]] = {giver: [] for giver in refusal.givers}

    def _try_allocate(self, taker: Holder) -> bool:
        """Try to give the pipeline `taker` one more replica, and return whether that succeeded."""
        # Existing candidates miss later changes, so a failure based on them is not cached.
        is_afresh = taker.name not in self._offers
        self._until_s = inf
        has_got = self._take(taker, taker.gpus & ~self._barred)
        self.look_again_s = min(self.look_again_s, self._until_s)
        if has_got:
            heappush(self._queue, taker.place)
        elif is_afresh:
            givers = tuple(self._offers.get(taker.name, ()))
            self._holders.refusals[taker] = Refusal(taker.place, self._until_s, givers)
        return has_got

    def _take(self, taker: Holder, reach: GpuSet) -> bool:
        """Try to wake one replica of the pipeline `taker` on the GPUs in `reach`. Return whether one woke.

        Prefer free GPUs, then those of unneeded replicas, then those of a better-served pipeline.
        """
        room, spare = self._draft.room & reach, self._spare & reach
        for source in (room, room | spare) if spare else (room,):
            if source:
                rank = self._claims.pick(taker.pipeline, source)
                if rank is not None and self._move(taker, rank, taken=False):
                    return True
        givers = self._givers(taker, reach)
        if not givers:
            return False
        givers.sort(key=lambda one: (-one[0].level, one[0].changed_s, one[0].order))
        source = room | spare
        for _, ripe in givers:
            source |= ripe
        return any(self._take_from(giver, ripe, taker, source) for giver, ripe in givers)

    def _givers(self, taker: Holder, reach: GpuSet) -> list[tuple[Holder, GpuSet]]:
        """Return the better-served pipelines that `taker` may preempt now, each with its preemptible GPUs.

        Only GPUs in `reach` are considered.
        """
        patience_s = taker.patience_s(taken=True) - taker.pipeline.spec.costs.wake_s
        level, level_up = taker.level, taker.level_up
        found: list[tuple[Holder, GpuSet]] = []
        for giver in self._holders.neighbours(taker):
            if giver.level <= level or not giver.serving & reach:
                continue
            # Fast path for most givers: the two alternate (`terms`), and the next switch comes after the
            # retry that is already scheduled.
            if giver.level_down < level_up and taker.changed_s + giver.turn_s >= self._until_s:
                continue
            if giver.pipeline.spec.costs.sleep_s <= patience_s:
                from_s, hold_s = giver.terms(taker, self._min_hold_s)
                if from_s < self._until_s and self._is_due(from_s):
                    ripe, more_s = giver.ripe(self._now_s, hold_s)
                    self._is_due(more_s)
                    if ripe & reach:
                        found.append((giver, ripe & reach))
        return found

    def _is_due(self, at_s: float) -> bool:
        """Return whether the time `at_s` has come. If not, arrange for the allocator to run again by then."""
        if self._now_s < at_s < self._until_s:
            self._until_s = at_s
        return at_s <= self._now_s

    def _take_from(self, giver: Holder, ripe: GpuSet, taker: Holder, source: GpuSet) -> bool:
        """Try to wake a replica of `taker` by preempting the pipeline `giver`. Return whether one woke.

        Prefer GPUs on which no other pipeline trains, then those with the fewest in-flight tokens.

        Args:
            ripe: The giver's preemptible GPUs.
            source: All GPUs that the new replica may use.
        """
        by_giver = self._offers.setdefault(taker.name, {})
        if giver.name not in by_giver:
            by_giver[giver.name] = self._candidate_ranks(giver, ripe, taker, source)
        offers = by_giver[giver.name]
        while offers:
            rank = offers.pop()
            if not taker.pipeline.ranks[rank].gpus & ~source and self._move(taker, rank, taken=True):
                return True
        return False

    def _candidate_ranks(self, giver: Holder, ripe: GpuSet, taker: Holder, source: GpuSet) -> list[int]:
        """Return the sleeping replicas of `taker` that could wake by preempting `giver`, best last.

        Each uses some of the giver's preemptible GPUs (`ripe`), and only available GPUs (`source`).
        """
        ranks, asleep = taker.pipeline.ranks, taker.pipeline.asleep
        touched = ranks_on(taker.pipeline, ripe & source)
        offers = [rank for rank in touched if asleep >> rank & 1 and not ranks[rank].gpus & ~source]
        if len(offers) < 2:
            return offers
        disturbed = self._claims.disturbed(taker.pipeline)

        def cost(rank: int) -> tuple[bool, int, int]:
            gpus = ranks[rank].gpus
            lost = ranks_on(giver.pipeline, gpus & giver.serving)
            return (
                bool(gpus & disturbed),
                sum(giver.pipeline.ranks[one].inflight_tokens for one in lost),
                rank,
            )

        return sorted(offers, key=cost, reverse=True)

    def _move(self, taker: Holder, rank: int, *, taken: bool) -> bool:
        """Wake replica `rank` of pipeline `taker` if allowed and worthwhile, and return whether it woke.

        Args:
            taken: Whether the replicas that it preempts belong to a pipeline that still needs them.
        """
        draft, now_s = self._draft, self._now_s
        missing = taker.pipeline.ranks[rank].gpus & ~draft.room
        victims = draft.in_the_way(missing) if missing else []
        if taken and not self._can_preempt(taker, missing, victims):
            return False
        sleep_s = max((draft.view.pipelines[name].spec.costs.sleep_s for name, _ in victims), default=0.0)
        if sleep_s + taker.pipeline.spec.costs.wake_s > taker.patience_s(taken=taken):
            return False
        for name, victim in victims:
            draft.sleep(name, victim, f"{taker.name} has less" if taken else f"{taker.name} has a use for it")
            self._spare &= ~draft.view.pipelines[name].ranks[victim].gpus
            loser = self._holders.wanting.get(name)
            if loser is not None:
                self._holders.has_changed(loser, loser.serving, loser.level)
                loser.lose(victim, now_s)
                heappush(self._queue, loser.place)
        draft.wake(taker.name, rank, f"has {taker.have} of {taker.wants} ranks")
        taker.gain(now_s)
        self._holders.has_changed(taker, taker.serving, taker.level)
        self._holders.set_sources(draft.room, self._spare, self._barred)
        return True

    def _can_preempt(self, taker: Holder, missing: GpuSet, victims: Victims) -> bool:
        """Return whether the pipeline `taker` may put the `victims` replicas to sleep now to get `missing` GPUs.

        The victims must cover those GPUs. Each must be unneeded, or have served its time for a better-served
        pipeline.
        """
        taken: dict[str, list[GpuSet]] = {}
        for name, rank in victims:
            gpus = self._draft.view.pipelines[name].ranks[rank].gpus
            missing &= ~gpus
            if gpus & ~self._spare:
                taken.setdefault(name, []).append(gpus)
        for name, ranks in taken.items():
            giver = self._holders.wanting[name]
            if giver.level <= taker.level:
                return False
            from_s, hold_s = giver.terms(taker, self._min_hold_s, len(ranks))
            ripe, more_s = giver.ripe(self._now_s, hold_s)
            self._is_due(more_s)
            if not self._is_due(from_s) or any(gpus & ~ripe for gpus in ranks):
                return False
        return not missing

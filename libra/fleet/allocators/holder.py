"""A pipeline that wants ranks for rollout, as a draft has it: how much it has, and when others may take of it."""

from math import inf
from typing import Final, TypeAlias

from libra.fleet.allocators.draft import gpus_of
from libra.fleet.gpus import NO_GPUS, GpuSet, gpu_ids
from libra.fleet.view import PipelineView

Place: TypeAlias = tuple[float, float, float, int, str]

TURN_PER_MOVE: Final = 9
"""A turn lasts at least so many times what a rank takes to sleep and wake: a tenth of its time is lost at most."""

TAIL: Final = 4
"""A rollout lasts at least so many times its work over its GPUs: its longest trajectories end late. One of r2e_gym
takes 512 s on 8 GPUs and still 438 s on 48, so more than five times there (docs/fleet_sim.md)."""


DRAFTED: Final = -1
"""The revision of a holder that is not as its pipeline is."""


class Holder:
    """order: of registration. have, wants: ranks. level: GPUs that it has, by weight; the allocator evens it out.

    level_up, level_down: with one rank more, and one fewer.
    place: among those who want more: lowest level, then longest without a rank, then without a change; last its name.
    gpus: that it reaches. serving: GPUs of ranks that serve and may be taken. spare: of ranks that it has no use for.
    waits_since_s: since then it has had no rank at all. changed_s: when it last got or lost one.
    turn_s: how long a rank serves at least before others get their turn. left_gpu_s: work that remains.
    owed: ranks that it would need for another turn to have had what was its due.
    revision: of the pipeline when it was read.
    """

    def __init__(self, order: int, pipeline: PipelineView, turn_s: float) -> None:
        spec = pipeline.spec
        self.name, self.order, self.pipeline, self.gpus = spec.pipeline_id, order, pipeline, pipeline.gpus
        self.turn_s = max(turn_s, (spec.costs.sleep_s + spec.costs.wake_s) * TURN_PER_MOVE)
        self.have = self.wants = self.owed = self._num_moves = 0
        self.serving = self.spare = NO_GPUS
        self.changed_s = self.waits_since_s = self.left_gpu_s = 0.0
        self._ripe: dict[float, tuple[GpuSet, float]] = {}
        self._changed(DRAFTED)

    def read(self, slept: int, owed_gpu_s: float, now_s: float) -> None:
        """Be as the pipeline is, but for the ranks that a draft has put to sleep, given as bits."""
        pipeline = self.pipeline
        if self._num_moves != pipeline.num_moves:
            self._num_moves = pipeline.num_moves
            self._ripe.clear()
        serving = pipeline.serving_gpus & ~gpus_of(pipeline, slept) if slept else pipeline.serving_gpus
        wants = min(len(pipeline.ranks), pipeline.demand.remaining) if pipeline.is_built else 0
        have = ((pipeline.active | pipeline.loading | pipeline.promised) & ~slept).bit_count()
        if wants:
            self.serving = serving
            self.spare = _idle(pipeline, pipeline.active & ~slept, have - wants) if have > wants else NO_GPUS
        else:
            self.serving, self.spare = NO_GPUS, serving | gpus_of(pipeline, pipeline.promised & ~slept)
        self.have, self.wants, self.changed_s = have, wants, pipeline.changed_s
        self.waits_since_s = inf if have else min(pipeline.unserved_since_s, now_s)
        self.left_gpu_s = pipeline.demand.remaining_gpu_s
        self.owed = int(owed_gpu_s / (pipeline.tp * self.turn_s))
        self._changed(DRAFTED if slept else pipeline.revision)

    def _changed(self, revision: int) -> None:
        self.revision = revision
        self.level = self.level_with(0)
        self.level_up, self.level_down = self.level_with(1), self.level_with(-1)
        self.place: Place = self.level, self.waits_since_s, self.changed_s, self.order, self.name

    @property
    def as_giver(self) -> tuple[float, ...]:
        """All that `ripe` and `terms` depend on, and that changes."""
        return self._num_moves, self.have, self.owed, self.serving, self.changed_s

    def level_with(self, more: int) -> float:
        """The level that it would have with so many more ranks.

        Who has a rank counts as having one at least, and who has none as having none, whatever is owed: so nobody
        waits for ever behind a debt.
        """
        ranks = self.have + more
        counted = 0 if ranks <= 0 else ranks - self.owed if ranks > self.owed else 1
        return counted * self.pipeline.tp / self.pipeline.spec.weight

    def gain(self, now_s: float) -> None:
        """It gets a rank."""
        self.have += 1
        self.changed_s, self.waits_since_s = now_s, inf
        self._changed(DRAFTED)

    def lose(self, rank: int, now_s: float) -> None:
        """One of its ranks goes to sleep."""
        self.have -= 1
        self.changed_s = now_s
        self.serving &= ~self.pipeline.ranks[rank].gpus
        if not self.have:
            self.waits_since_s = now_s
        self._changed(DRAFTED)

    def ripe(self, now_s: float, hold_s: float) -> tuple[GpuSet, float]:
        """GPUs of ranks that have served for so long, and when there will be more of them."""
        gpus, next_s = self._ripe.get(hold_s, (NO_GPUS, now_s))
        if next_s <= now_s:
            gpus, next_s = NO_GPUS, inf
            for rank in gpu_ids(self.pipeline.active):
                one = self.pipeline.ranks[rank]
                if one.since_s + hold_s <= now_s:
                    gpus |= one.gpus
                else:
                    next_s = min(next_s, one.since_s + hold_s)
            self._ripe[hold_s] = gpus, next_s
        return gpus & self.serving, next_s

    def terms(self, taker: "Holder", min_hold_s: float, ranks: int = 1) -> tuple[float, float]:
        """From when on `taker` may have so many of its ranks for one of its own, and how long they must have served.

        At once where the giver is not the lower one afterwards. Otherwise the two take turns, each so long that their
        levels are equal on average: with x the time that the giver has the rank, and (1 - x) the taker,
        x * giver + (1 - x) * giver_without = x * taker + (1 - x) * taker_with. A turn begins with the last change of
        both; of the taker alone where it has nothing, so that nothing that happens to others makes it wait longer.
        """
        taker_with = taker.level_up
        giver_without = self.level_down if ranks == 1 else self.level_with(-ranks)
        if taker_with <= giver_without:
            return -inf, min_hold_s
        turns = (taker_with - giver_without) / (self.level - taker.level)
        since_s = self.changed_s if taker.have and self.changed_s > taker.changed_s else taker.changed_s
        return since_s + (turns if turns > 1.0 else 1.0) * self.turn_s, self.turn_s

    def patience_s(self, *, taken: bool) -> float:
        """How long one more rank may take to come, to be worth it. Without end for the first.

        With h GPUs and R GPU-seconds to go it ends sooner if R / h > delay. Where it is taken from somebody who has a
        use for it, it must also serve for longer than that: (R - h * delay) / (h + tp) > delay. R is the time that
        GPUs are wanted, `TAIL` times the work.
        """
        gpus = self.have * self.pipeline.tp
        return TAIL * self.left_gpu_s / (2 * gpus + self.pipeline.tp if taken else gpus) if gpus else inf


def _idle(pipeline: PipelineView, serving: int, most: int) -> GpuSet:
    """GPUs of ranks without a token in flight, at most so many; none where no rank has any: nobody has counted."""
    idle = [rank for rank in gpu_ids(serving) if not pipeline.ranks[rank].inflight_tokens]
    is_counted = len(idle) < serving.bit_count()
    return gpus_of(pipeline, sum(1 << rank for rank in idle[:most])) if is_counted else NO_GPUS

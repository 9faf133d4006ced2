"""The pool's policy: asks an allocator whenever something has happened that may change who should have which GPUs."""

from collections.abc import Iterable
from typing import Final

from libra.fleet import events as ev
from libra.fleet.plan import NO_CHANGE, FleetPlan
from libra.fleet.view import Allocator, FleetView, GangState, rank_gpus

SETTLE_S: Final = 1.0
"""Ranks that wake within so long of each other are one reason to ask; a tenth of what wakes one, or less."""


class Allocation:
    """See the module. An allocator with `minds_progress = False` is not asked because of progress alone, which is
    most of what a pool hears: `FleetView.revision`; nor at once because a rank serves that no gang waits for. What it
    wanted to look at again, and when, holds until it is asked.
    """

    def __init__(self, allocator: Allocator) -> None:
        self._allocator = allocator
        self._minds_progress = bool(getattr(allocator, "minds_progress", True))
        self._revision = -1
        self._pause = NO_CHANGE

    def on_event(self, now: float, event: ev.FleetEvent, view: FleetView) -> Iterable[FleetPlan]:
        """One plan."""
        is_quiet = type(event) in ev.QUIET or (not self._minds_progress and view.revision == self._revision)
        if now < self._pause.look_again_s:
            if is_quiet:
                return (self._pause,)
            if (
                isinstance(event, ev.RankAwake)
                and not self._minds_progress
                and not _is_waited_for(event, view)
            ):
                self._pause = FleetPlan(look_again_s=min(self._pause.look_again_s, now + SETTLE_S))
                return (self._pause,)
        plan = self._allocator.decide(view)
        self._revision, self._pause = view.revision, FleetPlan(look_again_s=plan.look_again_s)
        return (plan,)


def _is_waited_for(event: ev.RankAwake, view: FleetView) -> bool:
    """Whether a gang could have been served but for this rank, which had to wake before it can sleep."""
    gpus = rank_gpus(view, event.pipeline_id, event.rank)
    return any(gang.state is GangState.WAITING for gang in view.gangs.values() if gang.gpus & gpus)

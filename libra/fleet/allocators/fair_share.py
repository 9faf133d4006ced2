"""Libra's own GPU allocator, and the default, which shares rollout GPUs by pipeline weight."""

from dataclasses import dataclass

from libra.fleet.allocators.draft import Draft
from libra.fleet.allocators.gangs import barred, serve_gangs
from libra.fleet.allocators.holders import Holders
from libra.fleet.allocators.rollout import Rollout
from libra.fleet.view import FleetPlan, FleetView


@dataclass(frozen=True, slots=True)
class FairShareConfig:
    """Options of the allocator that divides rollout GPUs by the pipelines' weights."""

    min_hold_s: float = 20.0
    """The minimum time that a woken replica serves before another pipeline's rollout may take its GPUs."""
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

    1. All-or-nothing requests, such as a trainer's, go first (see `gangs`). A request that can start preempts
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
       neither condition. A woken replica stays for at least `min_hold_s`.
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

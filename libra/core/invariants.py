"""The numbered invariants that the controller enforces, and the error for violating one.

All but I10 are always on, in both simulated and real runs, and cost O(1) per event. In tests and in `debug`
mode, the controller also checks I10 and recomputes its counters after every event (`recount`).

- I1, conservation: Every trajectory that arrived is still tracked, or was trained on, dropped or skipped.
- I2, single state: A trajectory changes state only as `MOVES` allows.
- I3, monotonic clock: An event is never handled at an earlier time than the previous one.
- I4, weight versions: A replica's version never decreases while it is up, nor within a turn. Replicas load
  only published weights. The trainer publishes only versions that it has trained, and its version grows by
  one per step.
- I5, staleness: No group enters a train step at trainer version v with a token from a version below `v -
  max_head_offpolicyness`. A lagging replica can generate later turns with older weights than the first, so
  the minimum over all turns is tracked. Within a turn, the first token is the oldest (I4).
- I6, closure: A pending action is completed exactly once, by an event type that `CLOSING_EVENTS` lists for
  it. An action refers only to things that exist.
- I7, serving: Turns go only to ready replicas. A trajectory has at most one turn in flight, and none while
  its KV cache is being copied (`MigrateTrajectory`).
- I8, causality: A turn's timestamps satisfy submitted <= started <= first token <= finished <= now.
- I9, no foresight: Policies see nothing about the future. This holds by construction, and
  `tests/unit/libra/core/test_vocabulary.py` checks that no view exposes a workload's future values.
- I10, read-only views: A policy modifies neither its view nor the event. Without `debug`, only the type
  checker enforces this.
- I11, no GPU oversubscription: The trainer and replicas never use more GPUs than a node has. A replica owns
  its GPUs from `StartReplica` until it has stopped or is found lost, even while asleep. A resizing trainer
  owns the GPUs of both layouts. GPUs are not counted if the backend does not report its cluster, for example
  a shared one. A colocated trainer owns no GPUs, and computes only on those of sleeping replicas. Only
  dedicated replicas may start between a step's first gradient and the publication of its weights.
- I12, environments: Active trajectories plus prewarmed environments stay within the prewarming limit
  (`start_ahead`). Without that setting, nothing is prewarmed.
- I13, sources: No source of a mix has more active trajectories than its `max_in_flight`.
"""

from typing import Final

from libra.core.ids import Place
from libra.core.tracebacks import ShownBriefly

MOVES: Final[dict[Place, frozenset[Place]]] = {
    Place.BACKLOG: frozenset({Place.STARTING, Place.DROPPED, Place.SKIPPED}),
    Place.STARTING: frozenset({Place.READY, Place.DROPPED}),
    Place.READY: frozenset({Place.GENERATING, Place.DROPPED}),
    Place.GENERATING: frozenset({Place.IN_TOOL, Place.READY, Place.DROPPED}),
    Place.IN_TOOL: frozenset({Place.READY, Place.FINISHED, Place.DROPPED}),
    Place.FINISHED: frozenset({Place.TRAINING, Place.TRAINED, Place.DROPPED}),
    Place.TRAINING: frozenset({Place.TRAINED, Place.FINISHED}),
    Place.TRAINED: frozenset(),
    Place.DROPPED: frozenset(),
    Place.SKIPPED: frozenset(),
}
"""The allowed state transitions of a trajectory. A run without a trainer moves FINISHED to TRAINED
immediately, since nothing consumes the trajectory.
"""


class InvariantViolation(ShownBriefly, AssertionError):
    """An error for a broken numbered invariant.

    It indicates a bug in a policy, a driver or the controller, and never invalid input.
    """

    def __init__(self, number: int, message: str) -> None:
        super().__init__(f"I{number}: {message}")
        self.number = number


def require(holds: bool, action: object) -> None:
    """Raise `InvariantViolation` (I6) unless `holds` is true, reporting `action` as invalid right now."""
    if not holds:
        raise InvariantViolation(6, f"{action} does not fit the state")

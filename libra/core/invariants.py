"""The numbered invariants that the controller enforces, and the error for violating one.

All but I10 are always on, in both simulated and real runs, and are checked incrementally. In tests and in `debug`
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
- I9, no foresight: No event or view reveals the future (`tests/unit/libra/core/test_vocabulary.py` checks the
  views). A policy sees it only by requesting `libra.core.ports.Foresight`, which only the simulator provides.
- I10, read-only views: A policy modifies neither its view nor the event. Without `debug`, only the type
  checker enforces this.
- I11, no GPU oversubscription: The trainer and replicas never use more GPUs than a node has. A replica owns
  its GPUs from `StartReplica` until it has stopped or is found lost, even while asleep. A resizing trainer
  owns the GPUs of both layouts. GPUs are not counted if the backend does not report its cluster, for example
  a shared one. A colocated trainer owns no GPUs, and computes only where replicas are asleep or down. Only
  dedicated replicas may start between a step's first gradient and the publication of its weights.
- I12, environments: Active trajectories plus prewarmed environments stay within the prewarming limit
  (`start_ahead`). Without that setting, nothing is prewarmed.
- I13, sources: In a job with several data sources, none has more active trajectories than its `max_in_flight`.
"""

from typing import Final

from libra.core import actions as act
from libra.core.errors import ShownBriefly
from libra.core.ids import Place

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
"""The allowed state transitions of a trajectory. A run without a trainer moves FINISHED to TRAINED as soon as
the reward is known, since nothing consumes the trajectory.
"""

_BY_NUMBER: Final = {
    3: "set the timer for `now` or later",
    5: "drop groups whose version_min is below trainer.version - max_head_offpolicyness, or raise that limit",
    10: "copy what you want to change, and act through actions",
    11: "check view.free_gpus first; a colocated trainer computes only while its replicas sleep",
    12: "start only the first view.num_prepared of the backlog, and within max_concurrent_rollouts",
    13: "start a trajectory only while view.sources[group.data_source].num_active is below its max_in_flight",
}
"""Hints by invariant number, for invariants whose fix does not depend on the action."""

_WHOLE_GROUP: Final = "wait for PromptsFetched, and name a group in view.groups"
BY_ACTION: Final[dict[type, str]] = {
    act.FetchPrompts: (
        "ask for at least one trajectory, and only while view.fetching is false; name only a source of view.sources"
    ),
    act.StartTrajectory: "start only what is in view.backlog",
    act.PrepareEnvironment: "prepare a trajectory of view.backlog once, and only with start_ahead",
    act.SubmitTurn: (
        "submit a READY trajectory that is not migrating, with its own turn and prompt_tokens, to a READY "
        "replica; with Placement, return one of view.replicas_in(ReplicaStatus.READY) from choose(), or None"
    ),
    act.AbortTurn: "abort only a GENERATING trajectory in view.trajectories, with its current submit_id",
    act.MigrateTrajectory: (
        "migrate a READY or IN_TOOL trajectory that is not migrating, from a replica that is up to another "
        "that is READY"
    ),
    act.DropTrajectory: (
        "drop only what is still in view.trajectories and not in TRAINING, with a reason such as SURPLUS"
    ),
    act.EvictTrajectory: "evict only a READY or IN_TOOL trajectory that is not migrating",
    act.SkipGroup: f"{_WHOLE_GROUP} whose num_started is 0; drop or requeue one that has started",
    act.RequeueGroup: f"{_WHOLE_GROUP} that the trainer has not taken",
    act.StartTrainStep: (
        "give an idle trainer groups from view.complete_groups, all accumulated ones included, with the sums of "
        "their num_finished and num_tokens; TrainLoop does this for you"
    ),
    act.AccumulateGradients: (
        "give an idle trainer groups from view.complete_groups, with each member's prompt_tokens and existing ranks"
    ),
    act.PublishWeights: "publish trainer.version once, while trainer.publishing is false",
    act.LoadWeights: "load trainer.published_version into a READY replica that is behind and not loading",
    act.StartReplica: "use a new id, or restart a STOPPED or LOST replica without turns with its own tp and node",
    act.DrainReplica: "drain only a READY replica",
    act.StopReplica: "stop a replica of view.replicas once, and not while it starts or sleeps",
    act.SleepReplica: "put only a READY replica on a colocated trainer's GPUs to sleep",
    act.WakeReplica: "wake only an ASLEEP replica of a colocated run",
    act.ResizeTrainer: (
        "resize a trainer that is neither colocated nor resizing, with a GPU count for each node that adds up to "
        "the layout; Splitter does this for you"
    ),
    act.SolvePlan: "give every recent_ column the same length",
    act.DeclinePlan: "decline only in answer to PlanReady",
    act.StopRun: "give a reason",
    act.SetTimer: _BY_NUMBER[3],
}


class InvariantViolation(ShownBriefly, AssertionError):
    """An error for a broken numbered invariant.

    It indicates a bug in a policy, a driver or the controller, and never invalid input.
    """

    def __init__(self, number: int, message: str) -> None:
        super().__init__(f"I{number}: {message}")
        self.number = number


def require(holds: bool, action: object) -> None:
    """Raise `InvariantViolation` (I6) unless `holds`, reporting `action` as invalid in the current state."""
    if not holds:
        raise InvariantViolation(6, f"{action} does not fit the state")


def remedy(number: int, action: object) -> str:
    """Return a hint on how to fix a scheduling policy whose `action` broke the controller's invariant `number`."""
    return _BY_NUMBER.get(number) or BY_ACTION.get(
        type(action), "see the invariants in docs/reference/interface.md"
    )

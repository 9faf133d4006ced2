"""Actions, which are the controller's commands to the backend (the simulator or the real executor).

1. An action is only a request. Issuing it changes nothing in the backend, and its outcome arrives as an
   event.
2. The controller gives each action an `ActionId`. The event that completes the action carries this id in its
   `closes` field.
3. Every action that starts work is completed by a success event or a failure event, as listed in
   `CLOSING_EVENTS` (invariant I6). `ReplicaLost` completes no action: each action pending on the replica gets
   its own failure event.
4. An action's `reason` is a short note for readers of the run record. No decision depends on it.

A `Step` is one iteration of the controller's loop: an event and the actions that it triggered. Drivers dispatch
steps, the run record stores them, and replays compare them. Action i of a step has the id `first_action_id + i`, so
ids are consecutive over a run and need not be stored per action in memory.
"""

from collections.abc import Sequence
from dataclasses import field
from typing import Final, TypeAlias

from libra.core.events import (
    ActionFailed,
    EnvironmentPrepared,
    Event,
    GradientsAccumulated,
    PlanReady,
    PromptsFetched,
    ReplicaDrained,
    ReplicaReady,
    ReplicaStopped,
    TimerFired,
    TrainerResized,
    TrainStepFinished,
    TrajectoryMigrated,
    TrajectoryStarted,
    TurnFailed,
    TurnFinished,
    WeightsLoaded,
    WeightsPublished,
)
from libra.core.ids import (
    ActionId,
    DropReason,
    EventSeq,
    GroupId,
    NodeId,
    ReplicaId,
    TrajectoryId,
    WeightVersion,
)
from libra.core.value import value


@value
class FetchPrompts:
    """Fetch whole prompt groups that total at least `num_trajectories` trajectories, if available.

    Attributes:
        data_source: In a job with several data sources, the one to fetch from, or empty to follow their shares.
    """

    num_trajectories: int
    reason: str
    data_source: str = ""


@value
class StartTrajectory:
    """Start a trajectory by launching its environment."""

    trajectory_id: TrajectoryId
    reason: str


@value
class PrepareEnvironment:
    """Prewarm the environment of a trajectory that has not started yet. Requires `start_ahead`.

    The trajectory stays in the backlog. A later `StartTrajectory` waits only for the remaining startup time,
    and fails if the prewarming failed.
    """

    trajectory_id: TrajectoryId
    reason: str


@value
class SubmitTurn:
    """Generate one turn of a trajectory on a rollout replica.

    Attributes:
        priority: Lower values are served first, if the engine schedules by priority.
        max_tokens: If not 0, the request ends as `TurnFailed(aborted)` after this many tokens, and the turn
            can be resumed on any replica.
    """

    trajectory_id: TrajectoryId
    turn: int
    replica_id: ReplicaId
    prompt_tokens: int
    priority: int
    reason: str
    max_tokens: int = 0


@value
class AbortTurn:
    """Abort an in-flight turn, keeping the tokens generated so far.

    The turn ends as `TurnFailed(aborted)`, unless it finishes first.

    Attributes:
        submit_id: The id of the turn's `SubmitTurn`.
    """

    trajectory_id: TrajectoryId
    submit_id: ActionId
    reason: str


@value
class MigrateTrajectory:
    """Move a trajectory to another replica by copying its KV cache there.

    The trajectory must be between turns (`READY` or `IN_TOOL`). Its next turn cannot be submitted until the
    copy ends (invariant I7), but a tool call can return meanwhile. Dropping or finishing the trajectory does
    not cancel the copy.

    Attributes:
        source: The replica whose prefix cache is copied, and left intact. It may be draining or drained, and
            need not be the trajectory's current replica.
    """

    trajectory_id: TrajectoryId
    source: ReplicaId
    target: ReplicaId
    reason: str


@value
class DropTrajectory:
    """Drop a trajectory immediately, aborting any turn in flight and tearing down its environment.

    The trajectory's pending actions, such as a turn or a migration, still get their completion events.
    """

    trajectory_id: TrajectoryId
    drop_reason: DropReason
    reason: str


@value
class SkipGroup:
    """Skip a prompt group that has not started. It counts as neither dropped nor failed."""

    group_id: GroupId
    reason: str


@value
class RequeueGroup:
    """Drop a group's trajectories and requeue its prompt to be sampled again from scratch.

    The group returns at the end of the backlog, with the same `group_id` and new trajectory ids.
    """

    group_id: GroupId
    reason: str


@value
class EvictTrajectory:
    """Clear a trajectory's replica assignment, so that the router places it like a new trajectory.

    The trajectory must be between turns (`READY` or `IN_TOOL`), and not migrating.
    """

    trajectory_id: TrajectoryId
    reason: str


@value
class StartTrainStep:
    """Run one train step on complete prompt groups.

    Attributes:
        group_ids: The groups, including all that `AccumulateGradients` has already processed for this step.
        num_trajectories: The number of finished trajectories in the groups.
        num_tokens: The total length of those trajectories.
        trajectory_tokens: The length of each trajectory whose gradients are not accumulated yet. It is
            required only after `AccumulateGradients`.
    """

    group_ids: tuple[GroupId, ...]
    num_trajectories: int
    num_tokens: int
    reason: str
    trajectory_tokens: tuple[int, ...] = ()


@value
class AccumulateGradients:
    """Compute the gradients of complete prompt groups early, for use in the next train step.

    The step's weight update stays the same. The groups are committed to that step and cannot be dropped. An
    empty `group_ids` discards the accumulated gradients and releases their groups, as does a failure of this
    action or of the step.

    Attributes:
        trajectory_tokens: The length of each trajectory.
        dp_ranks: The data-parallel ranks to use, or empty for all. In a colocated run, replicas may serve on
            the other ranks' GPUs.
    """

    group_ids: tuple[GroupId, ...]
    trajectory_tokens: tuple[int, ...]
    reason: str
    dp_ranks: tuple[int, ...] = ()


@value
class PublishWeights:
    """Make the trainer's weights of `version` available for rollout replicas to load."""

    version: WeightVersion
    reason: str


@value
class LoadWeights:
    """Load published weights into a replica. Its turns in flight continue with the new weights."""

    replica_id: ReplicaId
    version: WeightVersion
    reason: str


@value
class StartReplica:
    """Start a rollout replica with `tp` GPUs on a node.

    A known id restarts that replica, and a new id adds one.
    """

    replica_id: ReplicaId
    tp: int
    node_id: NodeId
    reason: str


@value
class DrainReplica:
    """Stop sending new turns to a replica, and let it finish those in flight."""

    replica_id: ReplicaId
    reason: str


@value
class StopReplica:
    """Shut down a replica so that it is not restarted. Its turns in flight fail with `aborted`.

    If the replica is already down, because it was lost or failed to start, the action fails with
    `replica_lost`, but still prevents a restart (`ReplicaView.wanted`).
    """

    replica_id: ReplicaId
    reason: str


@value
class SleepReplica:
    """Put a ready, colocated replica to sleep, freeing the GPU memory of its weights and KV cache.

    Its turns fail with `aborted` and keep their tokens. `ReplicaStopped` reports that it is asleep.
    """

    replica_id: ReplicaId
    reason: str


@value
class WakeReplica:
    """Wake a sleeping colocated replica, with the published weights and an empty KV cache."""

    replica_id: ReplicaId
    reason: str


@value
class ResizeTrainer:
    """Change the trainer's parallel layout and GPU allocation between two train steps.

    This may be requested at any time. A running step or weight publication finishes first, and the next step
    waits. Until the change succeeds or fails, the trainer reserves the larger of its old and new GPU counts
    on each node. Afterwards, it has only the GPUs of the layout that is in effect.

    Attributes:
        train_layout: The new layout, as in `libra.core.events.LAYOUT`.
        node_gpus: The trainer's new GPU count on each node.
        lent: All stopped replicas whose GPUs the new layout temporarily borrows, including earlier loans
            (`libra.planner.elastic`).
    """

    train_layout: tuple[int, ...]
    node_gpus: tuple[int, ...]
    reason: str
    lent: tuple[ReplicaId, ...] = ()


@value
class SolvePlan:
    """Search for the best split of GPUs between training and rollout, or check one, given recent trajectories.

    The run continues during the search, and the plan is not applied. Each `recent_*` tuple has one entry per
    finished trajectory, in the same order.

    Attributes:
        recent_prompt_tokens: The first prompt's length.
        recent_context_tokens: The final context length.
        recent_waits_s: The total time spent in the environment, such as in tools.
        train_layout: The trainer's current parallel layout.
        rollout_tp: The current TP size of each replica.
        wanted_train_gpus: The trainer's required GPU count, or 0 to let the search choose.
        wanted_rollout_tp: The replicas' required TP sizes, or empty to let the search choose.
        train_scale: A correction factor for predicted training times, from measured steps.
        rollout_scale: A correction factor for predicted rollout times.
        kept_share: The fraction of groups that dynamic sampling recently kept, or 0 to use the workload's.
        start_share: The fraction of `recent_waits_s` spent on environment startup, if the job limits
            concurrent calls.
        reward_share: The fraction of `recent_waits_s` spent on reward computation, under the same condition.
        trained_ratio: The total tokens of the training sequences, divided by the sum of `recent_context_tokens`.
        checked_layout: A trainer layout, or empty. If given, nothing is searched. Instead this layout with
            `wanted_rollout_tp` is simulated, and so is the current plan.
        broadcast_scale: A correction factor for the time in which a direct weight sync blocks the trainer.
    """

    recent_prompt_tokens: tuple[int, ...]
    recent_context_tokens: tuple[int, ...]
    recent_output_tokens: tuple[int, ...]
    recent_num_turns: tuple[int, ...]
    recent_waits_s: tuple[float, ...]
    train_layout: tuple[int, ...]
    rollout_tp: tuple[int, ...]
    reason: str
    wanted_train_gpus: int = 0
    wanted_rollout_tp: tuple[int, ...] = ()
    train_scale: float = 1.0
    rollout_scale: float = 1.0
    kept_share: float = 0.0
    start_share: float = 0.0
    reward_share: float = 0.0
    trained_ratio: float = 1.0
    checked_layout: tuple[int, ...] = ()
    broadcast_scale: float = 1.0


@value
class DeclinePlan:
    """Record why a proposed GPU allocation (`PlanReady`) is not being applied. This has no other effect."""

    reason: str


@value
class StopRun:
    """End the run as failed, because continuing would waste the cluster. The user sees `reason`."""

    reason: str


@value
class SetTimer:
    """Schedule a `TimerFired` event for `at_s` seconds after the start of the run."""

    key: str
    at_s: float
    reason: str


Action: TypeAlias = (
    SubmitTurn
    | StartTrajectory
    | FetchPrompts
    | AbortTurn
    | MigrateTrajectory
    | DropTrajectory
    | StartTrainStep
    | PublishWeights
    | LoadWeights
    | StartReplica
    | DrainReplica
    | StopReplica
    | ResizeTrainer
    | SolvePlan
    | DeclinePlan
    | SetTimer
    | SleepReplica
    | WakeReplica
    | StopRun
    | AccumulateGradients
    | EvictTrajectory
    | PrepareEnvironment
    | SkipGroup
    | RequeueGroup
)
"""Any action that a policy can return."""

CLOSING_EVENTS: Final[dict[type[Action], tuple[type, ...]]] = {
    FetchPrompts: (PromptsFetched, ActionFailed),
    StartTrajectory: (TrajectoryStarted, ActionFailed),
    PrepareEnvironment: (EnvironmentPrepared, ActionFailed),
    SubmitTurn: (TurnFinished, TurnFailed),
    AbortTurn: (),  # Closed together with the `SubmitTurn` that it aborts.
    MigrateTrajectory: (TrajectoryMigrated, ActionFailed),
    DropTrajectory: (),  # Takes effect immediately.
    SkipGroup: (),  # Takes effect immediately.
    RequeueGroup: (PromptsFetched, ActionFailed),
    EvictTrajectory: (),  # Takes effect immediately.
    StartTrainStep: (TrainStepFinished, ActionFailed),
    AccumulateGradients: (GradientsAccumulated, ActionFailed),
    PublishWeights: (WeightsPublished, ActionFailed),
    LoadWeights: (WeightsLoaded, ActionFailed),
    StartReplica: (ReplicaReady, ActionFailed),
    DrainReplica: (ReplicaDrained, ActionFailed),
    StopReplica: (ReplicaStopped, ActionFailed),
    SleepReplica: (ReplicaStopped, ActionFailed),
    WakeReplica: (ReplicaReady, ActionFailed),
    ResizeTrainer: (TrainerResized, ActionFailed),
    SolvePlan: (PlanReady, ActionFailed),
    DeclinePlan: (),  # Takes effect immediately.
    StopRun: (),  # Takes effect immediately.
    SetTimer: (TimerFired, ActionFailed),
}
"""The event types that complete each action type, as (success, failure). A timeout is a failure of kind `timeout`."""


@value
class Step:
    """One event handled by the controller, with the actions that the scheduling policies returned for it.

    Attributes:
        seq: The event's sequence number.
        now_s: When the event was handled, in seconds since the start of the run.
        first_action_id: The id of `actions[0]`, or the next unused id if there are no actions.
        policies: The class name of the policy that issued each action. It is empty if unknown.
    """

    seq: EventSeq
    now_s: float
    event: Event
    first_action_id: ActionId
    actions: Sequence[Action]
    policies: Sequence[str] = field(default=(), compare=False)

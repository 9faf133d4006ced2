"""Actions: what the controller asks a driver to do.

Rules.

1. An action is an intention. Issuing it has no effect on the world; its completion comes back as an event.
2. The controller numbers actions (`ActionId`); the number travels beside the action and comes back in the
   `closes` field of the event that ends it.
3. Every action that starts work has closing events for success and for failure: the table
   `CLOSING_EVENTS` lists them, and invariant I6 holds the drivers to it. `ReplicaLost` closes nothing by
   itself: the driver ends each action pending on the replica with its own failure event.
4. `reason` is a few words for the person who reads the record; no decision depends on it.
"""

from typing import Final, TypeAlias

from libra.core.events import (
    ActionFailed,
    EnvironmentPrepared,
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
from libra.core.ids import ActionId, DropReason, GroupId, NodeId, ReplicaId, TrajectoryId, WeightVersion
from libra.core.value import value


@value
class FetchPrompts:
    """Ask the prompt source for whole groups, at least `num_trajectories` trajectories if it has them."""

    num_trajectories: int
    reason: str


@value
class StartTrajectory:
    """Bring up the trajectory's environment."""

    trajectory_id: TrajectoryId
    reason: str


@value
class PrepareEnvironment:
    """Bring up the environment of a trajectory that stays in the backlog. Needs `start_ahead`.

    Its `StartTrajectory` then waits only for the rest of this, and fails if this has failed.
    """

    trajectory_id: TrajectoryId
    reason: str


@value
class SubmitTurn:
    """Generate one turn on a replica. Lower `priority` is served first where the engine orders by it.
    After `max_tokens` tokens, if not 0, it ends as `TurnFailed(aborted)`, and can be continued on any replica.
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
    """Stop the turn of `submit_id` and keep its tokens. It ends as `TurnFailed(aborted)`, unless it ends first."""

    trajectory_id: TrajectoryId
    submit_id: ActionId
    reason: str


@value
class MigrateTrajectory:
    """Copy the KV of the trajectory's context from the source's prefix cache to the target's.

    For a trajectory that is in a tool or ready; until the copy has ended no turn of it may be submitted (I7). Then it
    lives on the target. The source may be draining or drained, and need not be where the trajectory lives: what is
    cached there is copied, and stays. A tool's return does not wait for the copy, the next turn does. Dropping or
    finishing the trajectory does not stop it.
    """

    trajectory_id: TrajectoryId
    source: ReplicaId
    target: ReplicaId
    reason: str


@value
class DropTrajectory:
    """Drop the trajectory at once. A turn in flight is aborted, and its environment is torn down.

    A turn, start, preparation or migration of it that is in flight still ends with its own event.
    """

    trajectory_id: TrajectoryId
    drop_reason: DropReason
    reason: str


@value
class SkipGroup:
    """Leave out a group of which nothing has started. It counts as neither dropped nor failed."""

    group_id: GroupId
    reason: str


@value
class RequeueGroup:
    """Drop a group's trajectories and put its prompt back, to be sampled afresh.
    The group arrives again at the end of the backlog, with the same `group_id` and new trajectory ids.
    """

    group_id: GroupId
    reason: str


@value
class EvictTrajectory:
    """Forget which replica a ready trajectory, or one in a tool, lives on; the router places it like a new one."""

    trajectory_id: TrajectoryId
    reason: str


@value
class StartTrainStep:
    """Train on complete groups. Sizes are those of the finished trajectories in them.

    All accumulated groups must be among them. If there are any, trajectory_tokens has the length of each trajectory
    of the other groups.
    """

    group_ids: tuple[GroupId, ...]
    num_trajectories: int
    num_tokens: int
    reason: str
    trajectory_tokens: tuple[int, ...] = ()


@value
class AccumulateGradients:
    """Compute the gradients of complete groups ahead of the next train step, whose update stays the same.

    The groups belong to that step from now on and cannot be dropped. Without groups, this discards what was
    accumulated and frees those groups; so does a failure, of this action or of the step. trajectory_tokens: the
    length of each trajectory. dp_ranks: the data-parallel ranks that compute; empty for all. In a colocated run
    replicas may serve on the GPUs of the others.
    """

    group_ids: tuple[GroupId, ...]
    trajectory_tokens: tuple[int, ...]
    reason: str
    dp_ranks: tuple[int, ...] = ()


@value
class PublishWeights:
    """Make the weights of `version` available to replicas."""

    version: WeightVersion
    reason: str


@value
class LoadWeights:
    """Load the weights of `version` into a replica. Its turns in flight continue under the new weights."""

    replica_id: ReplicaId
    version: WeightVersion
    reason: str


@value
class StartReplica:
    """Start a replica of `tp` GPUs on a node. A known id restarts that replica, and a new id adds one."""

    replica_id: ReplicaId
    tp: int
    node_id: NodeId
    reason: str


@value
class DrainReplica:
    """Let the replica finish its turns and give it no more."""

    replica_id: ReplicaId
    reason: str


@value
class StopReplica:
    """Stop a replica; turns still on it fail with `aborted`.

    One that was lost, or did not come up, is down already: this ends with `replica_lost`, and it is no longer wanted
    (`ReplicaView.wanted`), so that nobody starts it again.
    """

    replica_id: ReplicaId
    reason: str


@value
class SleepReplica:
    """Make a ready replica of a colocated run free its GPU memory, weights and KV cache included.

    Its turns fail with `aborted` and keep their tokens. `ReplicaStopped` reports that it is asleep.
    """

    replica_id: ReplicaId
    reason: str


@value
class WakeReplica:
    """Make a sleeping replica of a colocated run serve again, with the published weights and an empty cache."""

    replica_id: ReplicaId
    reason: str


@value
class ResizeTrainer:
    """Give the trainer another layout, on `node_gpus[n]` GPUs of node n (`libra.core.events.LAYOUT`).

    It may be asked for at any time and takes effect between two steps: the step under way is finished, and so is a
    publication; the next step begins when the change is over. From the request on the trainer has the GPUs of both
    layouts, the larger number on each node; when the change has ended, well or not, those of the one that stands.
    lent: stopped replicas whose GPUs are among these for a while (`libra.planner.elastic`), all of them each time.
    """

    train_layout: tuple[int, ...]
    node_gpus: tuple[int, ...]
    reason: str
    lent: tuple[ReplicaId, ...] = ()


@value
class SolvePlan:
    """Find the best plan for trajectories like these. The run continues meanwhile, and the plan is not applied.

    Position i of each `recent_*` is of the same finished trajectory: tokens of its first prompt, of its whole context
    at the end, and generated; turns; seconds in all its tools. train_layout, rollout_tp: the plan in force.
    wanted_train_gpus, wanted_rollout_tp: the split that the plan must have; 0 and empty leave it to the search.
    train_scale, rollout_scale: factors on the predicted times, from the run's measured steps.
    kept_share: the share of groups that dynamic sampling has kept lately; 0 takes it from the workload.
    start_share, reward_share: the parts of the waits that are starts and rewards, in a job with slots.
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


@value
class DeclinePlan:
    """Leave the plan that was just found unapplied. This only puts the reason into the record."""

    reason: str


@value
class StopRun:
    """End the run as failed, because continuing would only waste the cluster. `reason` is shown to the user."""

    reason: str


@value
class SetTimer:
    """Wake the policies at `at_s` seconds since the start of the run."""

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

CLOSING_EVENTS: Final[dict[type[Action], tuple[type, ...]]] = {
    FetchPrompts: (PromptsFetched, ActionFailed),
    StartTrajectory: (TrajectoryStarted, ActionFailed),
    PrepareEnvironment: (EnvironmentPrepared, ActionFailed),
    SubmitTurn: (TurnFinished, TurnFailed),
    AbortTurn: (),  # closed with the SubmitTurn that it names
    MigrateTrajectory: (TrajectoryMigrated, ActionFailed),
    DropTrajectory: (),  # at once
    SkipGroup: (),  # at once
    RequeueGroup: (PromptsFetched, ActionFailed),
    EvictTrajectory: (),  # at once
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
    DeclinePlan: (),  # at once
    StopRun: (),  # at once
    SetTimer: (TimerFired, ActionFailed),
}
"""Closing events of each action: success first, then failure; timeouts are failures of kind `timeout`."""

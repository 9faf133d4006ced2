"""Hints that the controller appends to the error when a policy's action breaks an invariant."""

from typing import Final

from libra.core import actions as act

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


def remedy(number: int, action: object) -> str:
    """Return a hint on how to fix a policy whose `action` broke invariant `number`."""
    return _BY_NUMBER.get(number) or BY_ACTION.get(
        type(action), "see the invariants in docs/reference/interface.md"
    )

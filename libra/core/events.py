"""Events: facts that a driver reports to the controller.

1. An event says what happened, in the past tense; it never asks for anything.
2. `closes` names the action that this event ends. Every action that starts work lists its closing events in
   `libra.core.actions.CLOSING_EVENTS`. `NO_ACTION` where none asked for it: `libra.core._bookkeeping.reduce` has the
   rules.
3. Fields are flat (numbers, strings, booleans, tuples of numbers), so that an event is one row of a table and
   can be rebuilt from it exactly; `tests/unit/libra/record` checks the round trip for every type.
4. Times are seconds since the start of the run on the clock of the *source* (`*_s`); the time at which the
   controller handles the event is passed beside it, so that delay in between is measured and not hidden.
5. Nothing in an event tells the future: no remaining length, no latency of a tool that still runs.

A trainer's layout is a tuple (`LAYOUT`), and its placement is its GPU count on each node. Both are empty when there
is no trainer.
"""

from math import nan
from typing import Final, TypeAlias

from libra.core.ids import (
    ActionId,
    EndReason,
    FailureKind,
    GroupId,
    NextStep,
    NodeId,
    PromptId,
    ReplicaId,
    Supply,
    ToolStatus,
    TrajectoryId,
    WeightVersion,
)
from libra.core.value import value

LAYOUT: Final = ("tp", "pp", "cp", "dp", "ep", "etp", "micro_batch_tokens")
"""What the entries of a `train_layout` are: fields of `libra.cost.training.layout.TrainLayout`."""


@value
class RunStarted:
    """The first event of a run. `supply` says whether prompts are pulled or pushed.

    version: of the weights that trainer and replicas begin with; not 0 where a run resumes from a checkpoint.
    num_nodes, gpus_per_node: the cluster; 0 if the driver does not report it, and GPUs are not counted (I11).
    train_layout, node_gpus: the trainer's. colocated: those GPUs are the replicas' too, and they take turns.
    dedicated_replicas: those of a colocated run that are not on the trainer's GPUs.
    """

    supply: Supply
    version: WeightVersion = WeightVersion(0)
    num_nodes: int = 0
    gpus_per_node: int = 0
    train_layout: tuple[int, ...] = ()
    node_gpus: tuple[int, ...] = ()
    colocated: bool = False
    dedicated_replicas: tuple[ReplicaId, ...] = ()


@value
class PlanReady:
    """The plan that a solver found best: the trainer's layout, and the TP size of each replica, largest first.

    Times of a step as it predicts them: step_s under this plan, train_s and rollout_s what trainer and rollout would
    each take; current_step_s under the plan in force; lower_bound_s, which no plan undercuts. solve_s: of the solver.

    A solver may simulate the plans that its model finds best. Then step_s and current_step_s are as simulated, while
    the others stay the model's; modelled_layout and modelled_rollout_tp are the plan that the model alone would have
    chosen, and modelled_plan_s is its step as simulated. Empty, and nan, where nothing was simulated.
    """

    closes: ActionId
    train_layout: tuple[int, ...]
    rollout_tp: tuple[int, ...]
    step_s: float
    train_s: float
    rollout_s: float
    current_step_s: float
    lower_bound_s: float
    solve_s: float
    modelled_layout: tuple[int, ...] = ()
    modelled_rollout_tp: tuple[int, ...] = ()
    modelled_plan_s: float = nan


@value
class TrainerResized:
    """The trainer has its new layout, and the GPUs that it left are free. It stopped training at `started_s`."""

    closes: ActionId
    train_layout: tuple[int, ...]
    node_gpus: tuple[int, ...]
    started_s: float
    finished_s: float


@value
class TrajectoryArrived:
    """A trajectory may be started from now on. `prompt_tokens` is the length of its first prompt.

    It is 0 where that is known only at `TrajectoryStarted`: for an outside agent, and for an asynchronous `reset`
    under `start_ahead`. columns: `GroupView.columns` as JSON; empty where no policy asks for any.
    data_source: the data set or environment that its prompt is from; empty where the workload does not say.
    """

    trajectory_id: TrajectoryId
    group_id: GroupId
    prompt_id: PromptId
    sample_index: int
    group_size: int
    prompt_tokens: int
    columns: str = ""
    data_source: str = ""


@value
class PromptsFetched:
    """All arrivals of a `FetchPrompts` or `RequeueGroup` are in. `exhausted` says that the source has no more."""

    closes: ActionId
    num_trajectories: int
    exhausted: bool


@value
class SourceExhausted:
    """A pushed source has delivered its last arrival."""


@value
class EnvironmentPrepared:
    """The environment that `PrepareEnvironment` asked for is up. Its trajectory may have been started or dropped.

    waited_s: how long its start waited for a slot.
    """

    closes: ActionId
    trajectory_id: TrajectoryId
    waited_s: float = 0.0


@value
class TrajectoryStarted:
    """The trajectory's environment is up and its first prompt can be served.

    It may come after the trajectory was dropped, and then says only that the start has ended.
    prompt_tokens: the length of the first prompt, if it was unknown at the arrival; otherwise 0.
    waited_s: how long its start waited for a slot, unless it was prepared.
    """

    closes: ActionId
    trajectory_id: TrajectoryId
    prompt_tokens: int = 0
    waited_s: float = 0.0


@value
class TurnFinished:
    """A replica has generated a whole turn.

    `cached_tokens`: prompt tokens found in the prefix cache when the turn was first scheduled.
    `recomputed_tokens`: tokens prefilled again because the turn was preempted. `version_first`, `version_last`:
    weight versions that generated the first and the last token, the oldest and the newest of all (I4); -1 without a
    token. `version_token_sum`: sum over the generated tokens (mean version = sum / output_tokens).
    `output_tokens` counts the tokens of this request only (a resumed turn has earlier ones in its prompt).
    """

    closes: ActionId
    trajectory_id: TrajectoryId
    turn: int
    replica_id: ReplicaId
    prompt_tokens: int
    output_tokens: int
    cached_tokens: int
    recomputed_tokens: int
    num_preemptions: int
    version_first: WeightVersion
    version_last: WeightVersion
    version_token_sum: int
    submitted_s: float
    started_s: float
    first_token_s: float
    finished_s: float
    next_step: NextStep
    tool_name: str


@value
class TurnFailed:
    """A turn ended early. The `output_tokens` that it had generated are kept, and the router submits the rest.
    Kind `aborted` is no failure. A dropped trajectory's turn ends too, when it is no longer in the view.

    `started_s` and `first_token_s` are as in `TurnFinished`, or -1 if it has no token or they are unknown.
    """

    closes: ActionId
    trajectory_id: TrajectoryId
    turn: int
    replica_id: ReplicaId
    kind: FailureKind
    prompt_tokens: int
    output_tokens: int
    cached_tokens: int
    recomputed_tokens: int
    num_preemptions: int
    version_first: WeightVersion
    version_last: WeightVersion
    version_token_sum: int
    submitted_s: float
    failed_s: float
    started_s: float = -1.0
    first_token_s: float = -1.0


@value
class TrajectoryMigrated:
    """The KV of a trajectory's context has been copied from one replica's prefix cache to another's.

    `num_tokens` were moved: those that the source had and the target had not, in whole blocks, or 0.
    What the target could keep shows in the next turn's `cached_tokens`. `started_s`: when the copy began, after its
    wait for others. It may come after the trajectory was dropped or has finished; then it moves nobody.
    """

    closes: ActionId
    trajectory_id: TrajectoryId
    source: ReplicaId
    target: ReplicaId
    num_tokens: int
    num_bytes: int
    started_s: float
    finished_s: float


@value
class ToolReturned:
    """The environment has answered the turn; `prompt_tokens` is the length of the next turn's prompt.

    For an outside agent, `payload_tokens` counts all of that prompt after the prefix it shares with the last turn.
    waited_s: the part of `latency_s` in which the call waited for a slot.
    """

    trajectory_id: TrajectoryId
    turn: int
    tool_name: str
    status: ToolStatus
    payload_tokens: int
    latency_s: float
    prompt_tokens: int
    waited_s: float = 0.0


@value
class TrajectoryFinished:
    """The episode is over and its reward is known (`nan` where the workload has none).

    error: why the environment could not give a reward. The recovery policy then drops the trajectory.
    forked_tokens: tokens to train on besides the last turn's context, in the sequences that an agent left behind.
    awaits_reward: its group is scored as a whole, so its reward comes with `TrajectoryScored`.
    ending: why a real episode ended, such as `answer` or `context`; empty where that is unknown.
    waited_s: how long it has waited for slots since its last turn.
    after_action_tokens: the part of its turns' `output_tokens` that followed an action, and is not trained on.
    is_placeholder: it is masked and its grader failed, so `reward` must not be compared with those of its group.
    """

    trajectory_id: TrajectoryId
    num_turns: int
    reward: float
    error: str = ""
    forked_tokens: int = 0
    awaits_reward: bool = False
    ending: str = ""
    waited_s: float = 0.0
    after_action_tokens: int = 0
    is_placeholder: bool = False


@value
class TrajectoryScored:
    """The reward that a finished trajectory awaited is known. Its group is complete only when none awaits one.

    error, is_placeholder: as in `TrajectoryFinished`. waited_s: how long its group's reward waited for a slot.
    """

    trajectory_id: TrajectoryId
    reward: float
    error: str = ""
    waited_s: float = 0.0
    is_placeholder: bool = False


@value
class TrajectoriesDropped:
    """A policy has just dropped, skipped or requeued these. That may complete a batch or make room."""

    trajectory_ids: tuple[TrajectoryId, ...]


@value
class TrainStepFinished:
    """The trainer has made optimizer step `version` out of the step's groups."""

    closes: ActionId
    version: WeightVersion
    num_trajectories: int
    num_tokens: int
    started_s: float
    finished_s: float


@value
class GradientsAccumulated:
    """The trainer has added the gradients of some groups to those of its next step, or has discarded them."""

    closes: ActionId
    started_s: float
    finished_s: float


@value
class WeightsPublished:
    """The weights of `version` can be loaded by replicas. Without an action: the pipeline's own loop trains."""

    closes: ActionId
    version: WeightVersion
    started_s: float
    finished_s: float


@value
class WeightsLoaded:
    """A replica serves `version` from now on. It paused for the load at `started_s`.

    Without an action: the pipeline's own loop gave it the weights.
    """

    closes: ActionId
    replica_id: ReplicaId
    version: WeightVersion
    started_s: float
    finished_s: float


@value
class ReplicaReady:
    """A replica accepts turns. This ends a `StartReplica` or a `WakeReplica`.

    Without an action: it was there at the start, or the pool that it belongs to has woken it.
    """

    closes: ActionId
    replica_id: ReplicaId
    tp: int
    node_id: NodeId
    weight_version: WeightVersion
    kv_capacity_tokens: int
    max_num_seqs: int
    max_model_len: int


@value
class ReplicaDrained:
    """A draining replica has no turn left."""

    closes: ActionId
    replica_id: ReplicaId


@value
class ReplicaStopped:
    """A replica is gone by request, or asleep after `SleepReplica`, and its GPUs are free.

    Without an action: it was put to sleep, by the pool that has its GPUs, which may wake it. A `TurnFailed` of kind
    `aborted` follows for each turn that it had.
    """

    closes: ActionId
    replica_id: ReplicaId


@value
class ReplicaLost:
    """A replica was found dead. A `TurnFailed` follows for each turn that it had, also those sent since it died."""

    replica_id: ReplicaId


@value
class MetricsSampled:
    """A poll of the replicas' own counters; position i of each tuple belongs to `replica_ids[i]`."""

    replica_ids: tuple[ReplicaId, ...]
    num_running: tuple[int, ...]
    num_waiting: tuple[int, ...]
    kv_used_fraction: tuple[float, ...]


@value
class TurnPlaced:
    """A job that Libra only records has sent this trajectory's next request to a replica by itself."""

    trajectory_id: TrajectoryId
    replica_id: ReplicaId


@value
class PeerLoadsSampled:
    """The loads that other routers have on the shared replicas, summed over those routers.

    Position i of each tuple belongs to `replica_ids[i]`; a replica that is not named has nothing of theirs. Counts
    are those of `ReplicaView.num_resident` and `num_turns` as the others last told them.
    """

    replica_ids: tuple[ReplicaId, ...]
    peer_resident: tuple[int, ...]
    peer_turns: tuple[int, ...]


@value
class TimerFired:
    """A timer set by `SetTimer` has come due."""

    closes: ActionId
    key: str


@value
class ActionFailed:
    """An action could not be carried out; nothing of it took effect."""

    closes: ActionId
    kind: FailureKind
    message: str


@value
class RunEnding:
    """The last event of a run."""

    end_reason: EndReason


Event: TypeAlias = (
    TurnFinished | ToolReturned | TrajectoryArrived | TrajectoryStarted | TrajectoryFinished
    | PromptsFetched | SourceExhausted | TurnFailed | TrajectoryMigrated | MetricsSampled | PeerLoadsSampled
    | TrainStepFinished | WeightsPublished | WeightsLoaded
    | ReplicaReady | ReplicaDrained | ReplicaStopped | ReplicaLost
    | PlanReady | TrainerResized | TimerFired | ActionFailed | RunStarted | RunEnding | GradientsAccumulated
    | EnvironmentPrepared | TrajectoryScored | TrajectoriesDropped | TurnPlaced
)  # fmt: skip

"""Events, which the backend (the simulator or the real executor) reports to the controller.

1. An event states what happened, in the past tense. It never requests anything.
2. The `closes` field is the id of the action that the event completes (`libra.core.actions.CLOSING_EVENTS`),
   or `NO_ACTION` if no action caused it. `libra.core.bookkeeping.reduce` says when that is allowed.
3. Fields are flat (numbers, strings, booleans, tuples of numbers), so that an event can be stored as one
   table row and rebuilt exactly. `tests/unit/libra/record` checks the round trip for every type.
4. Timestamps are seconds since the start of the run, on the clock of the event's source. The time at which
   the controller handles the event is passed separately, so that the delay can be measured.
5. No event reveals the future, such as a remaining length or the latency of a running tool.

`train_layout` holds the trainer's parallel sizes (`LAYOUT`), and `node_gpus` its GPU count on each node. Both
are empty if there is no trainer.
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
"""The names of the entries of a `train_layout` tuple, which are fields of
`libra.cost.training.layout.TrainLayout`.
"""


@value
class RunStarted:
    """The first event of a run, which describes the cluster and the trainer.

    Attributes:
        supply: Whether prompts are fetched on demand or arrive on their own schedule.
        version: The initial weight version. It is nonzero when resuming from a checkpoint.
        num_nodes: The number of nodes, or 0 if unreported, which disables GPU accounting (invariant I11).
        gpus_per_node: The GPUs per node, or 0 if unreported.
        train_layout: The trainer's parallel layout.
        node_gpus: The trainer's GPU count on each node.
        colocated: Whether the trainer and the replicas take turns on the same GPUs.
        dedicated_replicas: The replicas of a colocated run that do not share the trainer's GPUs.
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
    """The planner has found or checked a trainer layout and rollout replica sizes, in reply to `SolvePlan`.

    Times come from an analytical model. If the planner also simulated the best candidates, or the plan given in
    `SolvePlan.checked_layout`, `step_s` and `current_step_s` are simulated times. The `modelled_*` fields are empty
    or nan unless the best candidates were simulated.

    Attributes:
        rollout_tp: The TP size of each replica, largest first.
        step_s: The predicted step time under this plan.
        train_s: The predicted training time per step.
        rollout_s: The predicted rollout time per step.
        current_step_s: The predicted step time under the current plan.
        lower_bound_s: A lower bound on the step time of any plan.
        solve_s: The solver's running time.
        modelled_layout: The trainer layout of the plan that the analytical model alone would choose.
        modelled_rollout_tp: That plan's replica TP sizes.
        modelled_plan_s: That plan's simulated step time.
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
    """The trainer has switched to its new layout and released the GPUs that it no longer uses.

    Attributes:
        started_s: When training paused for the change.
    """

    closes: ActionId
    train_layout: tuple[int, ...]
    node_gpus: tuple[int, ...]
    started_s: float
    finished_s: float


@value
class TrajectoryArrived:
    """A new trajectory has entered the backlog and can be started.

    Attributes:
        prompt_tokens: The first prompt's length, or 0 if it is unknown until `TrajectoryStarted`. It is
            unknown with an external agent, or a prewarmed environment (`start_ahead`) whose `reset` is
            asynchronous.
        columns: The dataset columns that policies requested (`GroupView.columns`) as JSON, or empty if none.
        data_source: The dataset or environment that the prompt comes from, or empty if unknown.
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
    """A `FetchPrompts` or `RequeueGroup` has completed, and all trajectories that it fetched have arrived.

    Attributes:
        exhausted: Whether the source has run out of prompts.
        data_source: In a job with several data sources, the one that has run out. That ends the supply from all.
    """

    closes: ActionId
    num_trajectories: int
    exhausted: bool
    data_source: str = ""


@value
class SourceExhausted:
    """The last trajectory has arrived from a prompt source with its own arrival times, such as a request trace."""


@value
class EnvironmentPrepared:
    """An environment prewarmed by `PrepareEnvironment` is ready.

    Its trajectory may already have been started or dropped.

    Attributes:
        waited_s: The time that the startup was queued for a concurrency slot.
    """

    closes: ActionId
    trajectory_id: TrajectoryId
    waited_s: float = 0.0


@value
class TrajectoryStarted:
    """A trajectory's environment is ready, so its first turn can be submitted.

    If the trajectory was dropped meanwhile, this only completes the `StartTrajectory`.

    Attributes:
        prompt_tokens: The first prompt's length if it was unknown on arrival, otherwise 0.
        waited_s: The time that the startup was queued for a concurrency slot, unless it was prewarmed, plus
            any wait for the evaluation at a `drain_interval`.
    """

    closes: ActionId
    trajectory_id: TrajectoryId
    prompt_tokens: int = 0
    waited_s: float = 0.0


@value
class TurnFinished:
    """A replica has finished generating one turn of a trajectory.

    Attributes:
        output_tokens: The tokens generated by this request only. A resumed turn's earlier tokens are in its
            prompt.
        cached_tokens: The prompt tokens found in the prefix cache when the turn was first scheduled.
        recomputed_tokens: The tokens prefilled again after preemptions.
        version_first: The weight version of the first token, which is the oldest, or -1 without tokens.
        version_last: The weight version of the last token, which is the newest, or -1 without tokens.
        version_token_sum: The sum of the generated tokens' weight versions. Divide by `output_tokens` for the
            mean.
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
    """A turn ended early. Its generated tokens are kept, and the router resubmits it to continue.

    A `kind` of `aborted` is a deliberate interruption, and does not count as a failure. The trajectory may
    have been dropped already, and is then missing from `ClusterView.trajectories`.

    Attributes:
        started_s: When the engine started the turn, or -1 if unknown or no token was generated.
        first_token_s: When the first token was generated, or -1 if unknown or there was none.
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
    """A trajectory's KV cache has been copied from one replica's prefix cache to another's.

    The trajectory moves to the target, unless it has finished or been dropped meanwhile.

    Attributes:
        num_tokens: The tokens copied, possibly 0. Only whole KV blocks that the source still had and the
            target lacked are copied. The next turn's `cached_tokens` shows how many the target kept.
        started_s: When the copy began, after queueing behind other copies.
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
    """A tool call has returned, so the trajectory is ready for its next turn.

    Attributes:
        payload_tokens: The tool result's length. With an external agent, it is the length of the next prompt
            minus the prefix shared with the previous turn.
        prompt_tokens: The length of the next turn's prompt.
        waited_s: The part of `latency_s` spent queued for a concurrency slot.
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
    """A trajectory's episode has ended, and its reward is known unless `awaits_reward` is set.

    Attributes:
        reward: The reward, or `nan` if the workload has none.
        error: Why the environment could not compute a reward. If set, the recovery policy drops the
            trajectory.
        forked_tokens: The tokens to train on besides the last turn's context, from conversation branches that
            an agent abandoned.
        awaits_reward: Whether the reward depends on the whole group, so that it arrives in
            `TrajectoryScored`.
        ending: Why the episode ended, such as `answer` or `context` (the length limit), or empty if unknown.
        waited_s: The time spent queued for concurrency slots since the last turn.
        after_action_tokens: The output tokens generated after a turn's tool call or answer, which are not
            trained on. They are included in the turns' `output_tokens`.
        is_placeholder: Whether grading failed for a trajectory that is masked out of training. If so, do not
            compare `reward` with the group's other rewards.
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
    """A finished trajectory has received a reward that depends on its whole prompt group.

    A group is complete only once none of its trajectories awaits a reward.

    Attributes:
        error: Why no reward could be computed, or empty.
        waited_s: The time that the group's scoring was queued for a concurrency slot.
        is_placeholder: Whether `reward` is meaningless, because grading failed and the trajectory is masked out.
        fault: The error that the model's answer caused, if `reward` is the penalty for that.
        ending: Why the episode ended, which scoring may have changed, or empty if unknown.
    """

    trajectory_id: TrajectoryId
    reward: float
    error: str = ""
    waited_s: float = 0.0
    is_placeholder: bool = False
    fault: str = ""
    ending: str = ""


@value
class TrajectoriesDropped:
    """A scheduling policy has just dropped, skipped or requeued these trajectories.

    Other policies may need to react, since a drop can complete a batch or free capacity.
    """

    trajectory_ids: tuple[TrajectoryId, ...]


@value
class TrainStepFinished:
    """The trainer has finished an optimizer step, which produced the weights of `version`."""

    closes: ActionId
    version: WeightVersion
    num_trajectories: int
    num_tokens: int
    started_s: float
    finished_s: float


@value
class GradientsAccumulated:
    """The trainer has accumulated some groups' gradients for its next step, or has discarded them."""

    closes: ActionId
    started_s: float
    finished_s: float


@value
class WeightsPublished:
    """The weights of `version` are available for rollout replicas to load.

    Attributes:
        closes: The id of the `PublishWeights`, or `NO_ACTION` if an external training loop published them.
    """

    closes: ActionId
    version: WeightVersion
    started_s: float
    finished_s: float


@value
class WeightsLoaded:
    """A replica has loaded the weights of `version` and now generates with them.

    Attributes:
        closes: The id of the `LoadWeights`, or `NO_ACTION` if an external training loop loaded the weights.
        started_s: When the replica paused for the load.
    """

    closes: ActionId
    replica_id: ReplicaId
    version: WeightVersion
    started_s: float
    finished_s: float


@value
class ReplicaReady:
    """A replica is ready to accept turns.

    Attributes:
        closes: The id of the `StartReplica` or `WakeReplica`. It is `NO_ACTION` if the replica was up when
            the run began, or a GPU pool shared with other jobs woke it.
        kv_capacity_tokens: The tokens that the KV cache holds if every attention layer keeps them.
        kv_state_tokens: The part of that capacity that each sequence takes for its recurrent state.
        kv_window_tokens: The model's sliding window, or 0.
        kv_window_fraction: The fraction of a token's cache that is freed when the token leaves that window.
    """

    closes: ActionId
    replica_id: ReplicaId
    tp: int
    node_id: NodeId
    weight_version: WeightVersion
    kv_capacity_tokens: int
    max_num_seqs: int
    max_model_len: int
    kv_state_tokens: int = 0
    kv_window_tokens: int = 0
    kv_window_fraction: float = 0.0


@value
class ReplicaDrained:
    """A draining replica has finished all of its turns."""

    closes: ActionId
    replica_id: ReplicaId


@value
class ReplicaStopped:
    """A replica has been stopped or put to sleep, and has freed its GPU memory.

    A GPU pool shared with other jobs may also put a replica to sleep to reclaim its GPUs, and wake it later.
    In that case no action requested the event, so `closes` is `NO_ACTION`, and a `TurnFailed(aborted)`
    follows for each turn in flight.
    """

    closes: ActionId
    replica_id: ReplicaId


@value
class ReplicaLost:
    """A replica was found dead.

    A `TurnFailed` follows for each of its turns, including those submitted after it died.
    """

    replica_id: ReplicaId


@value
class MetricsSampled:
    """The engine metrics from one poll of the replicas, in tuples parallel to `replica_ids`."""

    replica_ids: tuple[ReplicaId, ...]
    num_running: tuple[int, ...]
    num_waiting: tuple[int, ...]
    kv_used_fraction: tuple[float, ...]


@value
class TurnPlaced:
    """An external RL framework has chosen the replica for a trajectory's next request.

    This occurs only if Libra records another framework's job instead of scheduling it.
    """

    trajectory_id: TrajectoryId
    replica_id: ReplicaId


@value
class PeerLoadsSampled:
    """A report of the total load that other executor processes have put on shared replicas.

    The tuples are parallel to `replica_ids`, and unlisted replicas have no such load. The counts are those
    that the other processes last reported.

    Attributes:
        peer_resident: The number of unfinished trajectories assigned to each replica, counted as in
            `ReplicaView.num_resident`.
        peer_turns: The number of turns in flight on each replica.
    """

    replica_ids: tuple[ReplicaId, ...]
    peer_resident: tuple[int, ...]
    peer_turns: tuple[int, ...]


@value
class TimerFired:
    """A timer set by `SetTimer` has expired."""

    closes: ActionId
    key: str


@value
class ActionFailed:
    """An action could not be carried out. It took no effect, unless the action documents otherwise."""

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
"""Any event that a policy can receive."""

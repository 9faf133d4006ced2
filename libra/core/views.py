"""Read-only views of the controller's state, for scheduling policies.

Nothing is copied: the state's own objects satisfy these protocols, and the type checker rejects writes.
`ReplicaView.sampled` and the `peer_*` counts date from their last report. Everything else is current.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from libra.core.actions import Action
from libra.core.ids import (
    ActionId,
    GroupId,
    NodeId,
    Place,
    PromptId,
    ReplicaId,
    ReplicaStatus,
    Supply,
    TrajectoryId,
    WeightVersion,
)
from libra.core.value import value


@value
class SampledMetrics:
    """The metrics that a replica's engine reported when it was polled at `sampled_s`."""

    sampled_s: float
    num_running: int
    num_waiting: int
    kv_used_fraction: float


@value
class SlotUsage:
    """The usage of a job's concurrency limit for tool calls or reward computations.

    Attributes:
        limit: The maximum number of concurrent calls, or None if the job sets none.
        num_busy: The number of running calls.
        num_waiting: The number of calls beyond `limit`, which are queued. Per-node limits are summed, so a
            call may be queued on a full node even if this is 0.
    """

    limit: int | None
    num_busy: int
    num_waiting: int


class ReplicaView(Protocol):
    """A read-only view of a rollout replica, which is one inference engine with its GPUs."""

    @property
    def replica_id(self) -> ReplicaId: ...
    @property
    def tp(self) -> int:
        """The number of GPUs in the replica, which is its TP size unless attention is data-parallel."""
        ...

    @property
    def node_id(self) -> NodeId: ...
    @property
    def status(self) -> ReplicaStatus: ...
    @property
    def wanted(self) -> bool:
        """Whether the replica should be running. It is False after a scheduling policy drains or stops it.

        Starting the replica again resets it to True.
        """
        ...

    @property
    def weight_version(self) -> WeightVersion: ...
    @property
    def loading(self) -> bool:
        """Whether the replica is loading new weights, that is, a `LoadWeights` action is pending."""
        ...

    @property
    def kv_capacity_tokens(self) -> int:
        """The size of the replica's KV cache in tokens. `kv_tokens` gives how much of it a sequence occupies."""
        ...

    def kv_tokens(self, context_tokens: int) -> int:
        """Return the KV cache that a sequence of `context_tokens` occupies, in the units of `kv_capacity_tokens`.

        That equals `context_tokens`, unless the model has a sliding window or recurrent layers.
        """
        ...

    @property
    def max_num_seqs(self) -> int: ...
    @property
    def max_model_len(self) -> int: ...
    @property
    def num_turns(self) -> int:
        """The number of turns in flight on the replica."""
        ...

    @property
    def num_resident(self) -> int:
        """The number of unfinished trajectories assigned to the replica, including those in a tool call."""
        ...

    @property
    def num_incoming(self) -> int:
        """The number of trajectories migrating to the replica, which `num_resident` does not yet include."""
        ...

    @property
    def peer_resident(self) -> int:
        """The number of trajectories that other executor processes last reported on this shared replica.

        `num_resident` does not include them.
        """
        ...

    @property
    def peer_turns(self) -> int:
        """The number of in-flight turns that other executor processes last reported on this shared replica.

        `num_turns` does not include them.
        """
        ...

    @property
    def sampled(self) -> SampledMetrics | None:
        """The engine metrics from the last poll, or None if there are none."""
        ...


class TrainerView(Protocol):
    """A read-only view of the trainer's state."""

    @property
    def version(self) -> WeightVersion:
        """The trainer's weight version, which is the number of finished train steps."""
        ...

    @property
    def published_version(self) -> WeightVersion:
        """The latest weight version that replicas can load."""
        ...

    @property
    def stepping(self) -> bool:
        """Whether a train step is running."""
        ...

    @property
    def publishing(self) -> bool: ...
    @property
    def resizing(self) -> bool:
        """Whether a change of the trainer's layout is pending. Steps and publications may still be requested."""
        ...

    @property
    def layout(self) -> tuple[int, ...]:
        """The trainer's parallel layout (`libra.core.events.LAYOUT`), or empty if there is no trainer."""
        ...

    @property
    def node_gpus(self) -> tuple[int, ...]:
        """The trainer's GPU count on each node, excluding GPUs that a pending `ResizeTrainer` adds."""
        ...

    @property
    def colocated(self) -> bool:
        """Whether the trainer shares the replicas' GPUs, computing only while they are asleep or down.

        Invariant I11 enforces this.
        """
        ...

    @property
    def dedicated_replicas(self) -> tuple[ReplicaId, ...]:
        """The replicas of a colocated run that have their own GPUs and keep serving during training."""
        ...

    @property
    def accumulating(self) -> bool:
        """Whether the trainer is computing gradients ahead of its next step (`AccumulateGradients` is pending)."""
        ...

    @property
    def accumulated(self) -> tuple[GroupId, ...]:
        """The groups whose gradients `AccumulateGradients` has committed to the next train step.

        They remain in `complete_groups`.
        """
        ...

    @property
    def blocks_replicas(self) -> bool:
        """Whether a colocated trainer currently prevents replicas on its GPUs from starting or waking.

        It does so while it has gradients or unpublished weights. Dedicated replicas are unaffected.
        """
        ...


class TrajectoryView(Protocol):
    """A read-only view of a trajectory, which is one rollout of one prompt."""

    @property
    def trajectory_id(self) -> TrajectoryId: ...
    @property
    def group_id(self) -> GroupId: ...
    @property
    def prompt_id(self) -> PromptId: ...
    @property
    def sample_index(self) -> int: ...
    @property
    def place(self) -> Place:
        """The trajectory's lifecycle state."""
        ...

    @property
    def turn(self) -> int:
        """The index of the turn in flight, or of the next turn."""
        ...

    @property
    def prompt_tokens(self) -> int:
        """The prompt length of the turn in flight, or of the next turn.

        Once the trajectory has finished, it is the number of tokens to train on.
        """
        ...

    @property
    def output_tokens(self) -> int:
        """The number of tokens generated so far, excluding the request in flight."""
        ...

    @property
    def start_latency_s(self) -> float:
        """The time from admission until the trajectory's environment was ready, or 0 before then."""
        ...

    @property
    def replica_id(self) -> ReplicaId:
        """The replica that is serving the trajectory, or that last served it or received its KV cache.

        It is `NO_REPLICA` before the first turn, once finished or evicted, and once its replica is found to be gone.
        """
        ...

    @property
    def submit_id(self) -> ActionId:
        """The id of the pending action that submitted the trajectory's current turn, or `NO_ACTION`."""
        ...

    @property
    def migrating(self) -> bool:
        """Whether the trajectory's KV cache is being copied to another replica, which blocks its next turn (I7)."""
        ...

    @property
    def version_min(self) -> WeightVersion:
        """The oldest weight version that generated any of the trajectory's tokens, or -1 if there is none.

        A turn in flight provisionally counts with its replica's version at submission. The value can
        therefore rise when the turn ends, if those weights generated no token. It falls if a turn goes to a
        replica whose weights lag.
        """
        ...

    @property
    def num_failures(self) -> int:
        """The number of turns that have failed since the last success, excluding aborted turns."""
        ...


class GroupView(Protocol):
    """A read-only view of a group: the trajectories of one prompt that GRPO compares with each other."""

    @property
    def group_id(self) -> GroupId: ...
    @property
    def prompt_id(self) -> PromptId: ...
    @property
    def data_source(self) -> str:
        """The name of the dataset or environment that the prompt comes from, or empty if unknown."""
        ...

    @property
    def columns(self) -> Mapping[str, Any]:
        """The prompt's values for the dataset columns that scheduling policies request in `prompt_columns`.

        A missing value is None.
        """
        ...

    @property
    def size(self) -> int:
        """The number of trajectories in the group, including dropped ones."""
        ...

    @property
    def num_started(self) -> int: ...
    @property
    def num_finished(self) -> int: ...
    @property
    def num_dropped(self) -> int: ...
    @property
    def num_unscored(self) -> int:
        """The number of finished trajectories still waiting for a reward from group-level scoring."""
        ...

    @property
    def num_tokens(self) -> int:
        """The number of prompt and output tokens to train on in the group's finished trajectories."""
        ...

    @property
    def version_min(self) -> WeightVersion:
        """The oldest weight version among the tokens of the group's remaining trajectories, or -1."""
        ...

    def members(self) -> Iterator[TrajectoryView]:
        """Yield the group's trajectories that have not been trained on or dropped."""
        ...


class GroupProgress(NamedTuple):
    """A summary of a prompt group's progress: its oldest weight version, and its finished and dropped samples.

    `ClusterView.group_counts` counts groups by this key. A group `is_started` once any of its trajectories has
    started, and `is_complete` while it is ready for training.
    """

    version_min: WeightVersion
    num_finished: int
    num_dropped: int
    is_started: bool
    is_complete: bool


class SourceView(Protocol):
    """A read-only view of one data source in a job that has several. Its counts restart at 0 when a run resumes."""

    @property
    def share(self) -> float:
        """The fraction of the job's prompt groups that should come from this data source."""
        ...

    @property
    def max_in_flight(self) -> int | None:
        """The most trajectories of this data source that may be active at once, or None for no limit."""
        ...

    @property
    def num_active(self) -> int:
        """The number of this data source's trajectories that have started but not finished."""
        ...

    @property
    def num_groups(self) -> int:
        """The number of this data source's groups that have arrived and are not yet trained on or discarded."""
        ...

    @property
    def num_groups_trained(self) -> int: ...
    @property
    def num_groups_discarded(self) -> int:
        """The number of this data source's groups that were dropped, skipped or requeued."""
        ...

    @property
    def is_exhausted(self) -> bool:
        """Whether this data source has run out of prompts."""
        ...


class ClusterView(Protocol):
    """A read-only view of a run's trajectories, replicas and trainer, which scheduling policies receive."""

    @property
    def supply(self) -> Supply:
        """Whether prompts are fetched on demand or arrive on their own schedule."""
        ...

    @property
    def first_version(self) -> WeightVersion:
        """The weight version with which the run began."""
        ...

    @property
    def source_exhausted(self) -> bool:
        """Whether the prompt source has run out of prompts."""
        ...

    @property
    def fetching(self) -> bool:
        """Whether a request for prompts (`FetchPrompts` or `RequeueGroup`) is pending."""
        ...

    @property
    def trajectories(self) -> Mapping[TrajectoryId, TrajectoryView]:
        """The trajectories that have arrived and have not been trained on or dropped, by id."""
        ...

    @property
    def backlog(self) -> Mapping[TrajectoryId, TrajectoryView]:
        """The trajectories that have not started, oldest first. Members of a group are adjacent."""
        ...

    @property
    def groups(self) -> Mapping[GroupId, GroupView]:
        """The groups that have arrived and have not been trained on or entirely dropped, by id."""
        ...

    @property
    def complete_groups(self) -> Mapping[GroupId, GroupView]:
        """The groups that are ready for training, in order of completion.

        Each of their trajectories is either finished and scored, or dropped. Without a trainer, there are none.
        """
        ...

    @property
    def group_counts(self) -> Mapping[GroupProgress, int]:
        """The number of prompt groups in each state of progress, unordered. This is faster than scanning `groups`."""
        ...

    @property
    def sources(self) -> Mapping[str, SourceView]:
        """The job's data sources by name, if it draws prompts from several. Otherwise empty."""
        ...

    @property
    def replicas(self) -> Mapping[ReplicaId, ReplicaView]: ...
    @property
    def trainer(self) -> TrainerView: ...
    @property
    def gpus_per_node(self) -> int:
        """The number of GPUs per node, or 0 if the backend does not report its cluster."""
        ...

    @property
    def free_gpus(self) -> Sequence[int]:
        """The number of unallocated GPUs on each node, or empty if the cluster size is unknown (I11)."""
        ...

    @property
    def num_active(self) -> int:
        """The number of trajectories that have started but not finished."""
        ...

    @property
    def num_prepared(self) -> int:
        """The number of backlog trajectories whose environment is prewarming or ready."""
        ...

    @property
    def tool_slots(self) -> SlotUsage:
        """The concurrency limit for tool calls, and how many are running and queued.

        Reward computations are included if they share this limit.
        """
        ...

    @property
    def reward_slots(self) -> SlotUsage:
        """The concurrency limit for scoring single episodes, and how many scorings are running and queued.

        It equals `tool_slots` if rewards and tool calls share one limit.
        """
        ...

    @property
    def num_groups_started(self) -> int:
        """The number of groups in which at least one trajectory has started, over the whole run."""
        ...

    @property
    def num_groups_discarded(self) -> int:
        """The number of started groups that were dropped without being trained on. It stays 0 without a trainer."""
        ...

    @property
    def serving_version(self) -> WeightVersion:
        """The oldest weight version among ready replicas, or the published version if none is ready."""
        ...

    @property
    def num_pending(self) -> int:
        """The number of actions that have not completed yet."""
        ...

    @property
    def closed(self) -> Action | None:
        """The earlier action that the event being handled completes, or None."""
        ...

    @property
    def failure(self) -> str:
        """Why a scheduling policy first stopped the run as failed (`StopRun`), or "" if none has."""
        ...

    def count(self, place: Place) -> int:
        """Return the number of trajectories in a lifecycle state, over the whole run for terminal states."""
        ...

    def replicas_in(self, status: ReplicaStatus) -> Sequence[ReplicaView]:
        """Return the replicas that have this status, in the order of `replicas`.

        This takes constant time, except for the first call after a replica's status has changed.
        """
        ...

    def tp_degrees(self) -> tuple[int, ...]:
        """Return the distinct TP sizes of the ready replicas, in ascending order."""
        ...

    def least_resident(self, tp: int | None = None) -> tuple[ReplicaId, int] | None:
        """Return the ready replica with the fewest assigned trajectories and that count, or None.

        The count includes other executor processes' trajectories (`ReplicaView.peer_resident`). This takes
        constant time per TP size, whatever the number of replicas.

        Args:
            tp: If given, consider only replicas of this TP size.
        """
        ...

    def least_turns(self, tp: int | None = None) -> tuple[ReplicaId, int] | None:
        """Return the ready replica with the fewest turns in flight and that count, or None.

        The count includes other executor processes' turns (`ReplicaView.peer_turns`). `tp` filters by TP
        size.
        """
        ...

"""Read-only views of the controller's state, for policies.

Nothing is copied: the state's own objects satisfy these protocols, and the type checker rejects writes. Polled values
are in `ReplicaView.sampled` and are as old as the last `MetricsSampled`. Everything else is current.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol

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
    """A replica's own counters at `sampled_s`."""

    sampled_s: float
    num_running: int
    num_waiting: int
    kv_used_fraction: float


@value
class SlotUsage:
    """The use of a job's slots for tool calls or rewards. `limit` is their number, or None if the job states none.
    `num_busy` are taken, and `num_waiting` calls are queued. Slots on nodes count as one pool, so a call may wait for
    its own node although `num_waiting` is 0."""

    limit: int | None
    num_busy: int
    num_waiting: int


class ReplicaView(Protocol):
    """A replica, which is one inference engine with its GPUs."""

    @property
    def replica_id(self) -> ReplicaId: ...
    @property
    def tp(self) -> int: ...
    @property
    def node_id(self) -> NodeId: ...
    @property
    def status(self) -> ReplicaStatus: ...
    @property
    def wanted(self) -> bool:
        """Whether the replica should be up: no policy has drained or stopped it since its last start."""
        ...

    @property
    def weight_version(self) -> WeightVersion: ...
    @property
    def loading(self) -> bool:
        """Whether a `LoadWeights` is pending."""
        ...

    @property
    def kv_capacity_tokens(self) -> int: ...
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
        """The number of unfinished trajectories that are placed on the replica, including those in a tool call."""
        ...

    @property
    def num_incoming(self) -> int:
        """The number of trajectories that are migrating to the replica. `num_resident` does not count them yet."""
        ...

    @property
    def peer_resident(self) -> int:
        """The resident trajectories that other routers last reported here. `num_resident` does not count them."""
        ...

    @property
    def peer_turns(self) -> int:
        """The turns in flight that other routers last reported here. `num_turns` does not count them."""
        ...

    @property
    def sampled(self) -> SampledMetrics | None: ...


class TrainerView(Protocol):
    """The trainer."""

    @property
    def version(self) -> WeightVersion:
        """The number of train steps that have finished."""
        ...

    @property
    def published_version(self) -> WeightVersion: ...
    @property
    def stepping(self) -> bool: ...
    @property
    def publishing(self) -> bool: ...
    @property
    def resizing(self) -> bool:
        """Whether a `ResizeTrainer` is pending. A policy may still start steps and publish weights."""
        ...

    @property
    def layout(self) -> tuple[int, ...]:
        """The trainer's parallel layout (`libra.core.events.LAYOUT`). It is empty if the run has no trainer."""
        ...

    @property
    def node_gpus(self) -> tuple[int, ...]:
        """The trainer's GPUs on each node, without those that a pending `ResizeTrainer` adds."""
        ...

    @property
    def colocated(self) -> bool:
        """Whether the trainer shares the replicas' GPUs, and computes only while they are asleep or down (I11)."""
        ...

    @property
    def dedicated_replicas(self) -> tuple[ReplicaId, ...]:
        """The replicas of a colocated run that have GPUs of their own, and serve while the trainer computes."""
        ...

    @property
    def accumulating(self) -> bool:
        """Whether an `AccumulateGradients` is pending."""
        ...

    @property
    def accumulated(self) -> tuple[GroupId, ...]:
        """The groups that `AccumulateGradients` has put into the next step. They stay in `complete_groups`."""
        ...

    @property
    def blocks_replicas(self) -> bool:
        """Whether only dedicated replicas may start, as a colocated trainer has gradients or unpublished weights."""
        ...


class TrajectoryView(Protocol):
    """A trajectory, which is one rollout of one prompt."""

    @property
    def trajectory_id(self) -> TrajectoryId: ...
    @property
    def group_id(self) -> GroupId: ...
    @property
    def prompt_id(self) -> PromptId: ...
    @property
    def sample_index(self) -> int: ...
    @property
    def place(self) -> Place: ...
    @property
    def turn(self) -> int:
        """The index of the turn that is next or in flight."""
        ...

    @property
    def prompt_tokens(self) -> int:
        """The length of the prompt of the turn that is next or in flight."""
        ...

    @property
    def output_tokens(self) -> int:
        """The number of tokens generated so far, without those of the request in flight."""
        ...

    @property
    def start_latency_s(self) -> float:
        """The time that the trajectory waited for its environment after admission. It is 0 until that is up."""
        ...

    @property
    def replica_id(self) -> ReplicaId:
        """The replica that serves the trajectory or last served it, and so has its prefix cached.

        It is `NO_REPLICA` before the first turn, after the last, and between turns once that replica is gone.
        """
        ...

    @property
    def submit_id(self) -> ActionId:
        """The pending `SubmitTurn`, or `NO_ACTION`."""
        ...

    @property
    def migrating(self) -> bool:
        """Whether a `MigrateTrajectory` is pending. The next turn must wait for its end (I7)."""
        ...

    @property
    def version_min(self) -> WeightVersion:
        """The oldest weight version of the trajectory's tokens, including those of a turn in flight, or -1.

        It falls when a turn goes to a replica whose weights lag, and rises again if that turn makes no token there.
        """
        ...

    @property
    def num_failures(self) -> int:
        """The number of turns that have failed since the last success. Aborted turns do not count."""
        ...


class GroupView(Protocol):
    """A group, which is the trajectories of one prompt that GRPO compares with each other."""

    @property
    def group_id(self) -> GroupId: ...
    @property
    def prompt_id(self) -> PromptId: ...
    @property
    def columns(self) -> Mapping[str, Any]:
        """The prompt's own columns that the policies name in `prompt_columns`. An empty cell is None."""
        ...

    @property
    def size(self) -> int: ...
    @property
    def num_started(self) -> int: ...
    @property
    def num_finished(self) -> int: ...
    @property
    def num_dropped(self) -> int: ...
    @property
    def num_unscored(self) -> int:
        """The number of finished trajectories that await the group's reward."""
        ...

    @property
    def num_tokens(self) -> int:
        """The prompt and output tokens of the group's finished trajectories, which the trainer processes."""
        ...

    @property
    def version_min(self) -> WeightVersion:
        """The oldest `version_min` of the group's trajectories that are not dropped, or -1 if none has one."""
        ...

    def members(self) -> Iterator[TrajectoryView]:
        """Yield the group's trajectories that are neither trained on nor dropped."""
        ...


class ClusterView(Protocol):
    """Everything that the controller knows of the run."""

    @property
    def supply(self) -> Supply: ...
    @property
    def first_version(self) -> WeightVersion:
        """The weight version with which the run began."""
        ...

    @property
    def source_exhausted(self) -> bool: ...
    @property
    def fetching(self) -> bool:
        """Whether a `FetchPrompts` or a `RequeueGroup` is pending."""
        ...

    @property
    def trajectories(self) -> Mapping[TrajectoryId, TrajectoryView]:
        """The trajectories that are neither trained on nor dropped."""
        ...

    @property
    def backlog(self) -> Mapping[TrajectoryId, TrajectoryView]:
        """The trajectories that have not started, oldest first. Those of a group are next to each other."""
        ...

    @property
    def groups(self) -> Mapping[GroupId, GroupView]: ...
    @property
    def complete_groups(self) -> Mapping[GroupId, GroupView]:
        """The untrained groups whose trajectories are all finished or dropped, in the order of their completion."""
        ...

    @property
    def replicas(self) -> Mapping[ReplicaId, ReplicaView]: ...
    @property
    def trainer(self) -> TrainerView: ...
    @property
    def gpus_per_node(self) -> int:
        """The number of GPUs in a node, or 0 if the driver does not report its cluster."""
        ...

    @property
    def free_gpus(self) -> Sequence[int]:
        """The number of unused GPUs on each node (I11). It is empty if the driver does not report its cluster."""
        ...

    @property
    def num_active(self) -> int:
        """The number of trajectories in flight."""
        ...

    @property
    def num_prepared(self) -> int:
        """The number of trajectories in the backlog whose environment is being prewarmed or is up."""
        ...

    @property
    def tool_slots(self) -> SlotUsage:
        """The slots for tool calls and their queue, with the rewards if those take the same slots."""
        ...

    @property
    def reward_slots(self) -> SlotUsage:
        """The slots for episodes' own rewards and their queue. It equals `tool_slots` if they are the same."""
        ...

    @property
    def num_groups_started(self) -> int:
        """The number of groups of which a trajectory has started, over the whole run."""
        ...

    @property
    def num_groups_discarded(self) -> int:
        """The number of started groups that were dropped without being trained on."""
        ...

    @property
    def serving_version(self) -> WeightVersion:
        """The oldest weight version among the replicas that serve."""
        ...

    @property
    def num_pending(self) -> int:
        """The number of actions that have not ended yet."""
        ...

    @property
    def closed(self) -> Action | None:
        """The action that the event being handled has closed."""
        ...

    @property
    def failure(self) -> str:
        """The reason of the first `StopRun`, or an empty string if there has been none."""
        ...

    def count(self, place: Place) -> int:
        """Return the number of trajectories in this state."""
        ...

    def replicas_in(self, status: ReplicaStatus) -> Sequence[ReplicaView]:
        """Return the replicas that have this status, in the order of `replicas`.

        This takes constant time, except for the first call after a replica's status has changed.
        """
        ...

    def tp_degrees(self) -> tuple[int, ...]:
        """Return the TP sizes of the replicas that are ready, in ascending order."""
        ...

    def least_resident(self, tp: int | None = None) -> tuple[ReplicaId, int] | None:
        """Return the ready replica with the fewest resident trajectories, and their number. `tp` limits its TP size.

        Those of other routers count as well (`ReplicaView.peer_resident`).
        The time does not grow with the replicas. Without `tp`, it is linear in the number of TP sizes.
        """
        ...

    def least_turns(self, tp: int | None = None) -> tuple[ReplicaId, int] | None:
        """Return the ready replica with the fewest turns in flight, and their number, including `peer_turns`."""
        ...

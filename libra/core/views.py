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


class ReplicaView(Protocol):
    """One serving engine."""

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
        """It should be up, also while it is not: nobody has asked to drain or stop it since it was last started."""
        ...

    @property
    def weight_version(self) -> WeightVersion: ...
    @property
    def loading(self) -> bool:
        """A `LoadWeights` is pending."""
        ...

    @property
    def kv_capacity_tokens(self) -> int: ...
    @property
    def max_num_seqs(self) -> int: ...
    @property
    def max_model_len(self) -> int: ...
    @property
    def num_turns(self) -> int:
        """Turns submitted and not ended."""
        ...

    @property
    def num_resident(self) -> int:
        """Unfinished trajectories whose `replica_id` this is, those in a tool included."""
        ...

    @property
    def num_incoming(self) -> int:
        """Pending `MigrateTrajectory` actions whose target this is; they are not in `num_resident` yet."""
        ...

    @property
    def peer_resident(self) -> int:
        """What other routers told last that they have resident here; not in `num_resident`."""
        ...

    @property
    def peer_turns(self) -> int:
        """What other routers told last that they have in flight here; not in `num_turns`."""
        ...

    @property
    def sampled(self) -> SampledMetrics | None: ...


class TrainerView(Protocol):
    """The trainer."""

    @property
    def version(self) -> WeightVersion:
        """Optimizer steps made."""
        ...

    @property
    def published_version(self) -> WeightVersion: ...
    @property
    def stepping(self) -> bool: ...
    @property
    def publishing(self) -> bool: ...
    @property
    def resizing(self) -> bool:
        """A `ResizeTrainer` is pending. Steps and publications may be asked for all the same."""
        ...

    @property
    def layout(self) -> tuple[int, ...]:
        """How its GPUs share the model (`libra.core.events.LAYOUT`); empty where there is no trainer."""
        ...

    @property
    def node_gpus(self) -> tuple[int, ...]:
        """Its GPUs on each node, those that a pending `ResizeTrainer` adds not counted."""
        ...

    @property
    def colocated(self) -> bool:
        """It shares the replicas' GPUs, and computes only while these replicas are asleep or down (I11)."""
        ...

    @property
    def dedicated_replicas(self) -> tuple[ReplicaId, ...]:
        """The replicas of a colocated run that have GPUs of their own, and serve while it computes."""
        ...

    @property
    def accumulating(self) -> bool:
        """An `AccumulateGradients` is pending."""
        ...

    @property
    def accumulated(self) -> tuple[GroupId, ...]:
        """The groups that `AccumulateGradients` has put into the next step. They stay in `complete_groups`."""
        ...

    @property
    def blocks_replicas(self) -> bool:
        """Only dedicated replicas may start: it is colocated, and has gradients or an unpublished step."""
        ...


class TrajectoryView(Protocol):
    """One trajectory."""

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
        """Index of the turn that is next or under way."""
        ...

    @property
    def prompt_tokens(self) -> int:
        """Length of that turn's prompt."""
        ...

    @property
    def output_tokens(self) -> int:
        """Tokens generated so far, without those of the request in flight."""
        ...

    @property
    def start_latency_s(self) -> float:
        """What it waited for its environment after admission; 0 before that has ended."""
        ...

    @property
    def replica_id(self) -> ReplicaId:
        """Where it is or was last served; its prefix cache is there.

        `NO_REPLICA` before the first turn, once it has come to rest after that replica went away, and when finished.
        """
        ...

    @property
    def submit_id(self) -> ActionId:
        """The pending `SubmitTurn`, or `NO_ACTION`."""
        ...

    @property
    def migrating(self) -> bool:
        """A `MigrateTrajectory` is pending: its next turn may not be submitted before that has ended (I7)."""
        ...

    @property
    def version_min(self) -> WeightVersion:
        """Oldest weight version among its tokens and those that a turn in flight may make; -1 where there are none.

        It falls when a turn goes to a replica whose weights lag, and rises again if that turn makes no token there.
        """
        ...

    @property
    def num_failures(self) -> int:
        """Failed turns, aborted ones aside, since the last one that succeeded."""
        ...


class GroupView(Protocol):
    """The samples of one prompt that GRPO compares with each other."""

    @property
    def group_id(self) -> GroupId: ...
    @property
    def prompt_id(self) -> PromptId: ...
    @property
    def columns(self) -> Mapping[str, Any]:
        """The prompt's own columns that the policies name in `prompt_columns`; None where a cell is empty."""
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
        """Finished trajectories that await the group's reward."""
        ...

    @property
    def num_tokens(self) -> int:
        """Context tokens (prompt + output) of its finished trajectories: what the trainer processes."""
        ...

    @property
    def version_min(self) -> WeightVersion:
        """Oldest `version_min` among its trajectories that are not dropped; -1 where none has any."""
        ...

    def members(self) -> Iterator[TrajectoryView]:
        """Its live trajectories."""
        ...


class ClusterView(Protocol):
    """Everything the controller knows."""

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
        """A `FetchPrompts` or `RequeueGroup` is pending."""
        ...

    @property
    def trajectories(self) -> Mapping[TrajectoryId, TrajectoryView]:
        """Live trajectories: those not yet trained on or dropped."""
        ...

    @property
    def backlog(self) -> Mapping[TrajectoryId, TrajectoryView]:
        """Arrived and not started, oldest first; members of a group are neighbours."""
        ...

    @property
    def groups(self) -> Mapping[GroupId, GroupView]: ...
    @property
    def complete_groups(self) -> Mapping[GroupId, GroupView]:
        """Groups with every member finished or dropped and not yet trained on, in order of completion."""
        ...

    @property
    def replicas(self) -> Mapping[ReplicaId, ReplicaView]: ...
    @property
    def trainer(self) -> TrainerView: ...
    @property
    def gpus_per_node(self) -> int:
        """0 where the world does not tell its cluster."""
        ...

    @property
    def free_gpus(self) -> Sequence[int]:
        """GPUs of each node that neither trainer nor replica has (I11); empty where the world does not tell."""
        ...

    @property
    def num_active(self) -> int:
        """Trajectories started and not finished."""
        ...

    @property
    def num_prepared(self) -> int:
        """Trajectories of the backlog whose environment was started ahead."""
        ...

    @property
    def num_groups_started(self) -> int:
        """Groups of which a member was started, over the whole run."""
        ...

    @property
    def num_groups_discarded(self) -> int:
        """Started groups that were given up without training on them."""
        ...

    @property
    def serving_version(self) -> WeightVersion:
        """Oldest weight version among replicas that serve."""
        ...

    @property
    def num_pending(self) -> int:
        """Actions that have not been closed."""
        ...

    @property
    def closed(self) -> Action | None:
        """The action that the event being handled has closed."""
        ...

    @property
    def failure(self) -> str:
        """The reason of the first `StopRun`; empty while there was none."""
        ...

    def count(self, place: Place) -> int:
        """Trajectories in a place."""
        ...

    def replicas_in(self, status: ReplicaStatus) -> Sequence[ReplicaView]:
        """Replicas that have this status now, in the order of `replicas`.

        Constant time, except for the first call after a replica's status has changed.
        """
        ...

    def tp_degrees(self) -> tuple[int, ...]:
        """TP degrees of the replicas that are ready, ascending."""
        ...

    def least_resident(self, tp: int | None = None) -> tuple[ReplicaId, int] | None:
        """Ready replica with the fewest resident trajectories (of one TP degree, or of all) and that number.

        Those of other routers count as well (`ReplicaView.peer_resident`).
        Constant time in the number of replicas; linear in the number of TP degrees when `tp` is None.
        """
        ...

    def least_turns(self, tp: int | None = None) -> tuple[ReplicaId, int] | None:
        """The same by turns in flight, `peer_turns` included."""
        ...

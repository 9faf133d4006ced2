"""The controller's mutable records of trajectories, groups, data sources, replicas and the trainer.

Only `reduce` and `apply` modify them.
"""

import json
from collections.abc import Iterator, Mapping
from typing import Any

from libra.core.ids import (
    NO_ACTION,
    NO_REPLICA,
    ActionId,
    GroupId,
    NodeId,
    Place,
    PromptId,
    ReplicaId,
    ReplicaStatus,
    TrajectoryId,
    WeightVersion,
)
from libra.core.views import SampledMetrics

NO_VERSION = WeightVersion(-1)


class Trajectory:
    """The mutable state of one trajectory, which policies read as a `TrajectoryView`."""

    __slots__ = (
        "awaits_reward",
        "group",
        "group_id",
        "migrating",
        "num_failures",
        "output_tokens",
        "place",
        "prompt_id",
        "prompt_tokens",
        "replica_id",
        "sample_index",
        "start_asked_s",
        "start_latency_s",
        "submit_id",
        "trajectory_id",
        "turn",
        "version_min",
        "version_min_settled",
    )

    def __init__(
        self,
        trajectory_id: TrajectoryId,
        group: "Group",
        prompt_id: PromptId,
        sample_index: int,
        prompt_tokens: int,
    ) -> None:
        self.trajectory_id = trajectory_id
        self.group = group
        self.group_id = group.group_id
        self.prompt_id = prompt_id
        self.sample_index = sample_index
        self.place = Place.BACKLOG
        self.turn = 0
        self.prompt_tokens = prompt_tokens
        self.output_tokens = 0
        self.start_asked_s = self.start_latency_s = 0.0
        self.replica_id: ReplicaId = NO_REPLICA
        self.submit_id: ActionId = NO_ACTION
        self.migrating = False
        self.version_min: WeightVersion = NO_VERSION
        self.version_min_settled: WeightVersion = NO_VERSION  # `version_min` without the turn in flight.
        self.num_failures = 0
        self.awaits_reward = False

    def settle_version(self, version: WeightVersion) -> bool:
        """Correct the trajectory's oldest weight version after a turn ends.

        While in flight, the turn was assumed to use its replica's version at submission. The replica may have
        loaded newer weights before the first token.

        Args:
            version: The version of the turn's first token, which is its oldest (I4), or -1 without tokens.

        Returns:
            Whether `version_min` has changed.
        """
        settled = self.version_min_settled
        if version >= 0 and (version < settled or settled < 0):
            settled = self.version_min_settled = version
        if self.version_min == settled:
            return False
        self.version_min = settled
        self.group.update_version()
        return True


class Group:
    """The mutable state of one prompt's group of trajectories, which policies read as a `GroupView`."""

    __slots__ = (
        "columns_json",
        "data_source",
        "group_id",
        "live",
        "num_dropped",
        "num_finished",
        "num_started",
        "num_tokens",
        "num_unscored",
        "prompt_id",
        "size",
        "version_min",
    )

    def __init__(
        self, group_id: GroupId, prompt_id: PromptId, size: int, columns_json: str = "", data_source: str = ""
    ) -> None:
        self.data_source = data_source
        self.columns_json = columns_json
        self.group_id = group_id
        self.prompt_id = prompt_id
        self.size = size
        self.num_started = 0
        self.num_finished = 0
        self.num_dropped = 0
        self.num_unscored = 0
        self.num_tokens = 0
        self.version_min: WeightVersion = NO_VERSION
        self.live: dict[TrajectoryId, Trajectory] = {}

    def members(self) -> Iterator[Trajectory]:
        """Yield the trajectories that have not been trained on or dropped, in order of arrival."""
        return iter(self.live.values())

    @property
    def columns(self) -> Mapping[str, Any]:
        """The prompt's values for the dataset columns that scheduling policies requested."""
        return json.loads(self.columns_json or "{}")

    @property
    def is_complete(self) -> bool:
        """Whether every trajectory in the group is either dropped, or finished and scored."""
        return self.num_finished + self.num_dropped == self.size and not self.num_unscored

    def update_version(self) -> None:
        """Recompute `version_min` as the oldest weight version of the remaining trajectories, or -1."""
        oldest = NO_VERSION
        for member in self.live.values():
            version = member.version_min
            if version >= 0 and (oldest < 0 or version < oldest):
                oldest = version
        self.version_min = oldest


class Source:
    """The mutable state of one of a job's several data sources, which scheduling policies read as a `SourceView`."""

    __slots__ = (
        "is_exhausted",
        "max_in_flight",
        "num_active",
        "num_groups",
        "num_groups_discarded",
        "num_groups_trained",
        "share",
    )

    def __init__(self, share: float, max_in_flight: int | None) -> None:
        self.share = share
        self.max_in_flight = max_in_flight
        self.num_active = 0
        self.num_groups = 0
        self.num_groups_trained = 0
        self.num_groups_discarded = 0
        self.is_exhausted = False


class Replica:
    """The mutable state of one rollout replica, which policies read as a `ReplicaView`."""

    __slots__ = (
        "kv_capacity_tokens",
        "kv_state_tokens",
        "kv_window_fraction",
        "kv_window_tokens",
        "loading",
        "max_model_len",
        "max_num_seqs",
        "node_id",
        "num_incoming",
        "num_resident",
        "num_turns",
        "peer_resident",
        "peer_turns",
        "replica_id",
        "sampled",
        "status",
        "tp",
        "wanted",
        "weight_version",
    )

    def __init__(self, replica_id: ReplicaId, tp: int, node_id: NodeId, status: ReplicaStatus) -> None:
        self.replica_id = replica_id
        self.tp = tp
        self.node_id = node_id
        self.status = status
        self.wanted = True
        self.weight_version: WeightVersion = WeightVersion(0)
        self.loading = False
        self.kv_capacity_tokens = 0
        self.kv_state_tokens = 0
        self.kv_window_tokens = 0
        self.kv_window_fraction = 0.0
        self.max_num_seqs = 0
        self.max_model_len = 0
        self.num_turns = 0
        self.num_resident = 0
        self.num_incoming = 0
        self.peer_resident = 0
        self.peer_turns = 0
        self.sampled: SampledMetrics | None = None

    def kv_tokens(self, context_tokens: int) -> int:
        """Return the KV cache that a sequence of `context_tokens` occupies, in the units of `kv_capacity_tokens`."""
        freed = int(self.kv_window_fraction * max(0, context_tokens - self.kv_window_tokens))
        return context_tokens - freed + self.kv_state_tokens


class Trainer:
    """The mutable state of the trainer, which policies read as a `TrainerView`."""

    __slots__ = (
        "accumulated",
        "accumulating",
        "colocated",
        "dedicated_replicas",
        "layout",
        "node_gpus",
        "published_version",
        "publishing",
        "resizing",
        "stepping",
        "version",
    )

    def __init__(self) -> None:
        self.version: WeightVersion = WeightVersion(0)
        self.published_version: WeightVersion = WeightVersion(0)
        self.stepping = False
        self.publishing = False
        self.resizing = False
        self.layout: tuple[int, ...] = ()
        self.node_gpus: tuple[int, ...] = ()
        self.colocated = False
        self.dedicated_replicas: tuple[ReplicaId, ...] = ()
        self.accumulating = False
        self.accumulated: tuple[GroupId, ...] = ()

    @property
    def blocks_replicas(self) -> bool:
        """Whether a colocated trainer needs the shared GPUs, as it has gradients or unpublished weights."""
        has_gradients = self.stepping or self.accumulating or bool(self.accumulated)
        return self.colocated and (has_gradients or self.published_version < self.version)

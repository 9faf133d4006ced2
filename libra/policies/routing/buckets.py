"""Buckets of lengths, each with the TP degrees that serve it, and the choice of a replica by bucket.

Long trajectories decode alone in the end, so they go where a token takes least time; short ones go where a GPU gives
most tokens. A bucket names the longest trajectory that belongs to it and the degrees that serve it.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import TypeAlias

from libra.core.ids import ReplicaId, ReplicaStatus
from libra.core.views import ClusterView, TrajectoryView

LeastOf: TypeAlias = Callable[[int], tuple[ReplicaId, int] | None]
"""The least loaded ready replica of a TP degree and its load."""


@dataclass(frozen=True, slots=True)
class Bucket:
    """The replicas that serve one range of lengths."""

    name: str
    """Name of the bucket in settings and records."""
    tp: tuple[int, ...]
    """TP sizes of the bucket's replicas."""
    max_tokens: int
    """Maximum output tokens; the last bucket also takes anything longer."""

    def __post_init__(self) -> None:
        if not self.name:
            raise ValueError("a bucket needs a name")
        if not self.tp or any(tp < 1 for tp in self.tp) or len(set(self.tp)) != len(self.tp):
            raise ValueError(
                f"bucket {self.name}: tp must name TP sizes of at least 1, each once, got {self.tp}"
            )
        if self.max_tokens < 1:
            raise ValueError(f"bucket {self.name}: max_tokens must be at least 1, got {self.max_tokens}")


DEFAULT_BUCKETS = (Bucket("short", (1, 2), 5_000), Bucket("long", (4, 8), 50_000))
"""Those of the public Libra artifact."""


def check_buckets(buckets: Sequence[Bucket], key: str) -> None:
    """Raise ValueError naming `key` unless names differ and limits rise."""
    if not buckets:
        raise ValueError(f"{key} must name at least one bucket")
    names = [bucket.name for bucket in buckets]
    if len(set(names)) != len(names):
        raise ValueError(f"{key}: names must be unique, got {', '.join(names)}")
    for before, after in pairwise(buckets):
        if before.max_tokens >= after.max_tokens:
            raise ValueError(
                f"{key} must be in order of max_tokens: {after.name} ({after.max_tokens}) comes after "
                f"{before.name} ({before.max_tokens}); swap them or fix a limit"
            )


def bucket_of(buckets: Sequence[Bucket], tokens: float) -> int:
    """Index of the first bucket whose limit is at least `tokens`, else of the last."""
    for index, bucket in enumerate(buckets):
        if tokens <= bucket.max_tokens:
            return index
    return len(buckets) - 1


def least_resident_of(view: ClusterView, degrees: Iterable[int], cap: int) -> ReplicaId | None:
    """Ready replica of these TP degrees with the fewest trajectories, below `cap`; the first of equals."""
    best: tuple[ReplicaId, int] | None = None
    for tp in degrees:
        least = view.least_resident(tp)
        if least is not None and least[1] < cap and (best is None or least[1] < best[1]):
            best = least
    return None if best is None else best[0]


def first_with_room(view: ClusterView, degrees: Iterable[int], cap: int) -> ReplicaId | None:
    """Ready replica with the fewest turns in flight, of the first of these TP degrees that has one below `cap`."""
    least = filter(None, map(view.least_turns, degrees))
    return next((replica_id for replica_id, turns in least if turns < cap), None)


def least_for_weight(
    view: ClusterView, least_of: LeastOf, cap: int, weight_of: Callable[[int], float] = float
) -> ReplicaId | None:
    """Ready replica with the least load for the weight of its TP degree (by default the degree), below `cap`."""
    best: tuple[float, ReplicaId] | None = None
    for tp in view.tp_degrees():
        least = least_of(tp)
        if least is None or least[1] >= cap:
            continue
        load = (least[1] + 1) / weight_of(tp)
        if best is None or load < best[0]:
            best = (load, least[0])
    return None if best is None else best[1]


def choose_by_bucket(
    buckets: Sequence[Bucket], wanted: int | None, trajectory: TrajectoryView, view: ClusterView, cap: int
) -> tuple[ReplicaId, str] | None:
    """A replica of the wanted bucket, and why.

    It stays at a ready home that serves the bucket, or where the bucket has no room: its prefix is there. One without
    a home takes the next larger buckets with room, then the smaller ones, then any replica. `wanted` is `None` where
    nothing says which: then it stays, or goes where there is least load for the TP degree.
    """
    home = view.replicas.get(trajectory.replica_id)
    at_home = home is not None and home.status is ReplicaStatus.READY
    if wanted is None:
        if home is not None and at_home:
            return home.replica_id, "its prefix is here"
        chosen = least_for_weight(view, view.least_resident, cap)
        return None if chosen is None else (chosen, "nothing known, least load for its weight")
    bucket = buckets[wanted]
    if home is not None and at_home and home.tp in bucket.tp:
        return home.replica_id, bucket.name
    chosen = least_resident_of(view, bucket.tp, cap)
    if chosen is not None:
        return chosen, bucket.name
    if home is not None and at_home:
        return home.replica_id, f"{bucket.name}, no room"
    for other in (*buckets[wanted + 1 :], *reversed(buckets[:wanted])):
        chosen = least_resident_of(view, other.tp, cap)
        if chosen is not None:
            return chosen, f"{bucket.name}, in {other.name}"
    chosen = least_resident_of(view, view.tp_degrees(), cap)
    return None if chosen is None else (chosen, f"{bucket.name}, anywhere")

"""Length buckets, which map trajectory lengths to TP sizes, and helpers that pick a replica.

Long trajectories end up decoding alone, so they go to the replicas with the lowest per-token latency. Short
ones go to those with the highest throughput per GPU.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import TypeAlias

from libra.core.ids import ReplicaId, ReplicaStatus
from libra.core.views import ClusterView, TrajectoryView

LeastOf: TypeAlias = Callable[[int], tuple[ReplicaId, int] | None]
"""A function that returns the least loaded ready replica of a TP size and its load, or None."""


@dataclass(frozen=True, slots=True)
class Bucket:
    """A range of trajectory lengths, and the TP sizes of the replicas that serve it."""

    name: str
    """The name of the bucket in settings and run records."""
    tp: tuple[int, ...]
    """The TP sizes of the replicas that serve this bucket."""
    max_tokens: int
    """The bucket's upper limit in tokens. The last bucket also takes anything longer."""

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
"""The default length buckets, taken from the Libra paper's public code."""


def check_buckets(buckets: Sequence[Bucket], key: str) -> None:
    """Raise ValueError unless the length buckets are non-empty, uniquely named and in increasing order.

    Args:
        key: The config key to cite in the message.
    """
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
    """Return the index of the first length bucket whose limit is at least `tokens`, or the last index if none is."""
    for index, bucket in enumerate(buckets):
        if tokens <= bucket.max_tokens:
            return index
    return len(buckets) - 1


def least_resident_of(view: ClusterView, tp_sizes: Iterable[int], cap: int) -> ReplicaId | None:
    """Return the ready replica of these TP sizes with the fewest trajectories, or None if none is below `cap`.

    Ties go to the TP size that comes first in `tp_sizes`.
    """
    best: tuple[ReplicaId, int] | None = None
    for tp in tp_sizes:
        least = view.least_resident(tp)
        if least is not None and least[1] < cap and (best is None or least[1] < best[1]):
            best = least
    return None if best is None else best[0]


def first_with_room(view: ClusterView, tp_sizes: Iterable[int], cap: int) -> ReplicaId | None:
    """Return a ready replica with fewer than `cap` in-flight turns, or None.

    The TP sizes in `tp_sizes` are tried in order, and within a size the replica with the fewest turns wins.
    """
    least = filter(None, map(view.least_turns, tp_sizes))
    return next((replica_id for replica_id, turns in least if turns < cap), None)


def least_for_weight(
    view: ClusterView, least_of: LeastOf, cap: int, weight_of: Callable[[int], float] = float
) -> ReplicaId | None:
    """Return the ready replica with the lowest (load + 1) per unit of weight, or None if none is below `cap`.

    Args:
        least_of: Returns the least loaded replica of a TP size, and its load.
        weight_of: Returns the weight of a TP size, by default the size itself.
    """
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
    """Choose a replica in the wanted length bucket and return it with a reason, or None if all are full.

    The order of preference is:

    1. The trajectory's current replica, which caches its prefix, if it serves the bucket.
    2. The bucket's least loaded replica.
    3. The current replica, whatever its bucket.
    4. Longer buckets, then shorter ones, then any replica.

    Args:
        wanted: The bucket's index. With None, the trajectory stays, or goes to the lowest load per GPU.
        cap: The maximum number of trajectories per replica.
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


def derived_sizes(buckets: Sequence[Bucket], tp_degrees: Collection[int]) -> list[tuple[int, ...]]:
    """Return the TP sizes that serve each length bucket, given the sizes of the available replicas.

    The configured sizes are kept if every bucket has a replica. Otherwise the last bucket gets the largest
    size, the one before it the next largest, and so on. The first bucket gets all remaining sizes. With fewer
    sizes than buckets, the first buckets share the smallest.
    """
    sizes = sorted(set(tp_degrees))
    if not sizes or all(set(bucket.tp) & set(sizes) for bucket in buckets):
        return [bucket.tp for bucket in buckets]
    spare = len(sizes) - len(buckets)
    first = tuple(sizes[: max(0, spare) + 1])
    later = [(sizes[max(0, spare + index)],) for index in range(1, len(buckets))]
    return [first, *later]

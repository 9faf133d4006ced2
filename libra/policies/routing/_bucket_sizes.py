"""Gives each bucket of lengths some of the TP sizes that a plan has."""

from collections.abc import Collection, Sequence

from libra.policies.routing.buckets import Bucket


def derived_sizes(buckets: Sequence[Bucket], tp_degrees: Collection[int]) -> list[tuple[int, ...]]:
    """Return the TP sizes of each bucket. The buckets' own stand as long as each bucket has a replica.

    Otherwise the buckets of longer trajectories take one of the largest sizes each, and the first takes the rest.
    With fewer sizes than buckets, the first buckets share the smallest.
    """
    sizes = sorted(set(tp_degrees))
    if not sizes or all(set(bucket.tp) & set(sizes) for bucket in buckets):
        return [bucket.tp for bucket in buckets]
    spare = len(sizes) - len(buckets)
    first = tuple(sizes[: max(0, spare) + 1])
    later = [(sizes[max(0, spare + index)],) for index in range(1, len(buckets))]
    return [first, *later]

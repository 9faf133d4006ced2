"""Assigns the available replica TP sizes to the router's length buckets."""

from collections.abc import Collection, Sequence

from libra.policies.routing.buckets import Bucket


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

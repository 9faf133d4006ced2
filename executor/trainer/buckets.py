"""Grouping of tensors into buckets for weight sync, matching vLLM's packed NCCL transfer."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

BUCKET_BYTES: Final = 2**28


def buckets[T](items: Iterable[T], size_of: Callable[[T], int], bucket_bytes: int) -> Iterator[list[T]]:
    """Group items into buckets, each ending with the item that takes it past `bucket_bytes`.

    A limit of 0 gives one item per bucket.
    """
    bucket: list[T] = []
    size = 0
    for item in items:
        bucket.append(item)
        size += size_of(item)
        if size > bucket_bytes:
            yield bucket
            bucket, size = [], 0
    if bucket:
        yield bucket

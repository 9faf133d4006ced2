"""Detection of groups with all-equal rewards, which have zero advantage, so the executor's trainer skips them."""

from collections.abc import Sequence
from math import isnan
from typing import Final

import numpy as np
from numpy.typing import NDArray

from libra.workloads.table import Chunk, WorkloadSource

_EQUAL_WITHIN: Final = 1e-8


def are_equal(rewards: Sequence[float]) -> bool:
    """Return whether a group's rewards are all known and equal."""
    return not any(map(isnan, rewards)) and max(rewards) - min(rewards) <= _EQUAL_WITHIN


def in_equal_groups(chunk: Chunk) -> NDArray[np.bool_]:
    """Return a mask of the trajectories whose group's rewards are all equal."""
    rewards: dict[int, list[float]] = {}
    for group_id, reward in zip(chunk.group_id.tolist(), chunk.reward.tolist(), strict=True):
        rewards.setdefault(group_id, []).append(reward)
    return np.isin(chunk.group_id, [group_id for group_id, own in rewards.items() if are_equal(own)])


def computed_share(source: WorkloadSource, most: int) -> float:
    """Return the fraction of training tokens left after skipping groups whose rewards are all equal.

    Args:
        most: The approximate number of trajectories to read from the start of `source`.
    """
    count = computed = total = 0
    while count < most and (chunk := source.next_chunk()) is not None:
        last = chunk.first_turn[1:] - 1
        tokens = chunk.prompt_tokens[last] + chunk.output_tokens[last]
        computed += int(tokens[~in_equal_groups(chunk)].sum())
        total += int(tokens.sum())
        count += chunk.num_trajectories
    return computed / total if total else 1.0


def unequal_share(source: WorkloadSource, most: int) -> float:
    """Return the fraction of trajectories in groups whose rewards are not all equal.

    Args:
        most: The approximate number of trajectories to read from the start of `source`.
    """
    count = unequal = 0
    while count < most and (chunk := source.next_chunk()) is not None:
        unequal += int((~in_equal_groups(chunk)).sum())
        count += chunk.num_trajectories
    return unequal / count if count else 1.0

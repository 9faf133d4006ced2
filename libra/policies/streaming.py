"""Selection of the groups to train on before their batch is complete (`stream_training: true`).

Once a group's gradients are accumulated, it cannot leave its train step. Places in the batch are therefore reserved
for older groups in flight that no later step could use within the staleness bound.
"""

from collections import Counter
from collections.abc import Iterable

from libra.core.actions import AccumulateGradients
from libra.core.views import ClusterView, GroupView


def waiting_groups(view: ClusterView, groups_per_step: int, max_staleness: int | None) -> list[GroupView]:
    """Return the complete groups whose gradients may be accumulated now, oldest first.

    Args:
        max_staleness: The staleness bound, used to reserve places in the batch for older groups in flight. None
            reserves no places.
    """
    complete = view.complete_groups
    if len(complete) == len(view.trainer.accumulated):
        return []
    free = complete.keys() - view.trainer.accumulated
    in_flight = in_flight_by_version(view)
    by_version: dict[int, list[GroupView]] = {version: [] for version in in_flight}
    for key in filter(free.__contains__, view.groups):  # In order of arrival.
        by_version.setdefault(complete[key].version_min, []).append(complete[key])
    chunk: list[GroupView] = []
    num_open = groups_per_step - len(view.trainer.accumulated)
    num_in_flight = num_kept = 0
    for version in sorted(by_version):  # Only older groups in flight reserve slots.
        chunk += by_version[version][: max(0, num_open - len(chunk) - num_kept)]
        if max_staleness is not None and version in in_flight:
            num_in_flight += in_flight[version]
            later_steps = max(0, version + max_staleness - view.trainer.version)
            num_kept = max(num_kept, num_in_flight - later_steps * groups_per_step)
    return chunk


def in_flight_by_version(view: ClusterView) -> Counter[int]:
    """Count the prompt groups in flight by the oldest weight version that each could contain once complete.

    The count assumes the worst case, that a group still gets tokens from the replica with the oldest weights.
    """
    serving = view.serving_version
    counts: Counter[int] = Counter()
    for progress, count in view.group_counts.items():
        if progress.is_started and not progress.is_complete:
            counts[min(progress.version_min, serving) if progress.version_min >= 0 else serving] += count
    return counts


def trajectory_tokens(groups: Iterable[GroupView]) -> tuple[int, ...]:
    """Return the length in tokens of each trajectory in the given complete groups."""
    return tuple(member.prompt_tokens for group in groups for member in group.members())


def first_groups(waiting: list[GroupView], num_ranks: int, tokens: float) -> list[GroupView]:
    """Return the leading groups of `waiting` to train on while only `num_ranks` DP ranks are free.

    Ranks that become free cannot join a running gradient accumulation pass, so the pass is kept short. It
    takes just enough groups to reach `tokens` tokens and to balance the load over the ranks.
    """
    total = longest = 0
    for count, group in enumerate(waiting, 1):
        total, longest = total + group.num_tokens, max(longest, *trajectory_tokens([group]))
        if total >= max(tokens, 2 * num_ranks * longest):
            return waiting[:count]
    return waiting


def accumulate(
    chunk: list[GroupView], view: ClusterView, dp_ranks: tuple[int, ...] = ()
) -> AccumulateGradients:
    """Return the action that accumulates these groups' gradients, on `dp_ranks` or on all ranks if empty."""
    group_ids = tuple(group.group_id for group in chunk)
    return AccumulateGradients(
        group_ids, trajectory_tokens(chunk), f"step {view.trainer.version + 1}", dp_ranks
    )

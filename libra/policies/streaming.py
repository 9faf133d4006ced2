"""Streaming training (`stream_training: true`): which complete groups may join a step before its batch is whole.

A group whose gradients are accumulated cannot leave its step. So places are kept for older groups that are still in
flight and that no later step could take within the staleness bound.
"""

from collections.abc import Iterable
from operator import itemgetter

from libra.core.actions import AccumulateGradients
from libra.core.views import ClusterView, GroupView


def waiting_groups(view: ClusterView, groups_per_step: int, max_staleness: int | None) -> list[GroupView]:
    """Complete groups that may be accumulated now, oldest first. max_staleness: None keeps no places."""
    complete = view.complete_groups
    if len(complete) == len(view.trainer.accumulated):
        return []
    held = set(view.trainer.accumulated)
    groups, free, serving = view.groups, complete.keys() - held, view.serving_version
    begun: list[tuple[int, bool, GroupView]] = [
        (groups[key].version_min, False, groups[key]) for key in groups if key in free
    ]
    newest = max([version for version, _, _ in begun], default=-1)
    # Only older groups in flight keep places. They may yet get tokens from the replica that lags most.
    for group in [each for each in groups.values() if serving < newest or 0 <= each.version_min < newest]:
        if group.num_started and group.group_id not in complete:
            begun.append(
                (min(group.version_min, serving) if group.version_min >= 0 else serving, True, group)
            )
    chunk: list[GroupView] = []
    num_in_flight = num_kept = 0
    for version, in_flight, group in sorted(begun, key=itemgetter(0, 1)):
        if not in_flight:
            if len(held) + len(chunk) + num_kept >= groups_per_step:
                break
            chunk.append(group)
        elif max_staleness is not None:
            num_in_flight += 1
            later_steps = max(0, version + max_staleness - view.trainer.version)
            num_kept = max(num_kept, num_in_flight - later_steps * groups_per_step)
    return chunk


def trajectory_tokens(groups: Iterable[GroupView]) -> tuple[int, ...]:
    """The length of each trajectory of complete groups."""
    return tuple(member.prompt_tokens for group in groups for member in group.members())


def first_groups(waiting: list[GroupView], num_ranks: int, tokens: float) -> list[GroupView]:
    """A chunk for only some DP ranks, which the others cannot join: at least `tokens`, and enough to balance them."""
    total = longest = 0
    for count, group in enumerate(waiting, 1):
        total, longest = total + group.num_tokens, max(longest, *trajectory_tokens([group]))
        if total >= max(tokens, 2 * num_ranks * longest):
            return waiting[:count]
    return waiting


def accumulate(
    chunk: list[GroupView], view: ClusterView, dp_ranks: tuple[int, ...] = ()
) -> AccumulateGradients:
    """The action that adds these groups to the next step, on all data-parallel ranks or on `dp_ranks`."""
    group_ids = tuple(group.group_id for group in chunk)
    return AccumulateGradients(
        group_ids, trajectory_tokens(chunk), f"step {view.trainer.version + 1}", dp_ranks
    )

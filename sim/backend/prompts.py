"""The training sequences of GRPO groups, with the shared prompts and rewards that some trainers exploit."""

from collections.abc import Iterable

from libra.core.ids import GroupId
from libra.core.views import ClusterView, GroupView
from libra.cost.training.shared_prompts import Group
from libra.workloads.shaping.equal_rewards import are_equal
from libra.workloads.table import Chunk, Prefix
from sim.backend.episodes import ChunkLists


class GroupPrompts:
    """Tracks each GRPO group's sequences, shared prompt and rewards, as input to the trainer's cost model.

    Prompts and rewards come from the workload, and the finished trajectories from the controller's state.
    """

    def __init__(self, view: ClusterView, *, skips_equal_rewards: bool) -> None:
        self._view = view
        self._rewards: dict[int, float] | None = {} if skips_equal_rewards else None
        self._tokens: dict[int, int] = {}
        self._forks: dict[int, list[int]] = {}

    def add(self, chunk: Chunk, columns: ChunkLists) -> None:
        """Record the sequences, shared prompt lengths and rewards of a newly loaded batch of trajectories."""
        self._forks |= {int(chunk.trajectory_id[row]): each for row, each in columns.fork_lengths.items()}
        common: dict[int, Prefix] = {}
        for group_id, prefix in zip(chunk.group_id.tolist(), chunk.prefix, strict=True):
            common[group_id] = _common_prefix(common.get(group_id, prefix), prefix)
        self._tokens |= {group_id: sum(tokens for _, tokens in prefix) for group_id, prefix in common.items()}
        if self._rewards is not None:
            self._rewards.update(zip(chunk.trajectory_id.tolist(), chunk.reward.tolist(), strict=True))

    def lengths(self, group_ids: Iterable[GroupId]) -> list[int]:
        """Return the length of each training sequence of these complete groups."""
        found: list[int] = []
        for group_id in group_ids:
            for member in self._view.groups[group_id].members():
                forks = self._forks.get(member.trajectory_id, ())
                found += (*forks, member.prompt_tokens - sum(forks))
        return found

    def groups(self, group_ids: Iterable[GroupId]) -> list[Group]:
        """Return (shared prompt tokens, sequence lengths) for each complete group.

        Groups with all-equal rewards are omitted if the trainer skips them. The shared count excludes the
        prompt's last token, which each member computes itself.
        """
        found: list[Group] = []
        for group_id in group_ids:
            group = self._view.groups[group_id]
            if (lengths := tuple(self.lengths([group_id]))) and not self._is_skipped(group):
                found.append((max(0, min(self._tokens[group_id], min(lengths) - 1) - 1), lengths))
        return found

    def _is_skipped(self, group: GroupView) -> bool:
        rewards = self._rewards
        return rewards is not None and are_equal([rewards[each.trajectory_id] for each in group.members()])


def _common_prefix(first: Prefix, second: Prefix) -> Prefix:
    common: list[tuple[int, int]] = []
    for (chain, tokens), (other, other_tokens) in zip(first, second, strict=False):
        if chain != other:
            break
        common.append((chain, min(tokens, other_tokens)))
        if tokens != other_tokens:
            break
    return tuple(common)

"""Group-level rewards, computed once all trajectories of a prompt group have ended.

A trajectory that awaits its group reward has finished, so it occupies no admission slot, environment or KV
cache.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import replace
from itertools import compress
from typing import Any, NamedTuple

from executor.runtime.store.checkpoints import Progress
from executor.tasks._prompts.chat import ChatTokens
from executor.tasks._rewards.groups import Completion, GroupEnd, Reward, Schedule
from executor.tasks.environments._endings import ending_in
from executor.tasks.environments._faults import fault_kind_of
from executor.tasks.environments.base import End
from executor.tasks.episodes import Episode, EpisodeStore
from executor.tasks.tools.queueing import SlotWaits
from libra.config._executor.overlong import OverlongConfig, has_masked_placeholder
from libra.core import events as ev
from libra.core._endings import Ending
from libra.core.ids import GroupId
from libra.core.ports import Emit


class _PendingReward(NamedTuple):
    end: GroupEnd
    completion: Completion


async def await_group(episode: Episode, end: GroupEnd, tokens: ChatTokens, limit_s: float) -> None:
    """Prepare a finished episode to be scored later, together with its group.

    The part of the reward that needs no other episode is computed here, and its errors propagate.
    """
    own = None if end.own is None else await end.own.final_reward(limit_s)
    assert own is None or isinstance(own, Reward)
    token_ids = [token for each in episode.sequences for token in compress(each.tokens, each.generated)]
    if end.chat is not None:
        completion = Completion(*end.chat, token_ids)
    else:
        prompt = episode.tokens[: episode.turn_start] if end.task.messages else None
        completion = Completion.of(end.task, tokens.as_in_trl(token_ids, prompt), token_ids)
    episode.awaited = _PendingReward(end, replace(completion, own=own))


async def score_groups(groups: Sequence[Sequence[Episode]], state: Mapping[str, Any]) -> None:
    """Score the groups, and store a reward or an error in each episode.

    If cancelled, this leaves all episodes unchanged.
    """
    clock = asyncio.get_running_loop().time

    async def score(members: Sequence[Episode]) -> list[tuple[Episode, Reward | Exception, float, float]]:
        end, began_s = members[0].awaited.end, clock()
        with SlotWaits() as waits:
            rewards = await end.score_group(end.task, [each.awaited.completion for each in members], state)
        try:
            for reward in rewards:
                await End(reward if isinstance(reward, Reward) else 0.0).final_reward()
        except ValueError as error:  # A reward is out of range.
            rewards = [error] * len(members)
        times = clock() - began_s - waits.seconds, waits.seconds
        return [(each, reward, *times) for each, reward in zip(members, rewards, strict=True)]

    for scored in await asyncio.gather(*map(score, groups)):
        for episode, reward, duration_s, waited_s in scored:
            episode.awaited, episode.group_reward_s, episode.waited_s = None, duration_s, waited_s
            if isinstance(reward, Reward):
                episode.reward, episode.reward_parts = float(reward), reward.parts
                episode.logged, episode.logged_columns = reward.metrics, reward.columns
                episode.ending = str(ending_in(reward) or episode.ending)
            else:
                episode.finished, episode.error = False, str(reward)
                episode.ending, episode.fault_kind = Ending.NO_VERDICT.value, fault_kind_of(reward)


class GroupRewards:
    """Scores each prompt group once all its trajectories have ended, and emits the rewards."""

    overlong = OverlongConfig()
    """The config that determines which episodes are masked in training."""

    def __init__(
        self,
        store: EpisodeStore,
        progress: Progress,
        emit: Emit,
        spawn: Callable[[Coroutine[Any, Any, None], str], object],
        schedule: Schedule,
    ) -> None:
        self._schedule = schedule
        self._store, self._progress, self._emit, self._spawn = store, progress, emit, spawn
        self._scoring: set[GroupId] = set()

    def look_at(self, group_id: GroupId) -> None:
        """Start scoring the group if it awaits rewards and none of its trajectories is still running."""
        members = self._store.group(group_id)
        is_ready = all(each.finished or each.error for each in members)
        if is_ready and group_id not in self._scoring and any(each.awaited for each in members):
            self._scoring.add(group_id)
            self._spawn(self._score(group_id), f"reward of group {group_id}")

    async def _score(self, group_id: GroupId) -> None:
        if members := [each for each in self._store.group(group_id) if each.awaited]:
            await score_groups([members], self._schedule.state_at(self._progress.version))
        self._scoring.discard(group_id)
        for each in members:
            if each.trajectory_id in self._store:
                scored = each.trajectory_id, each.reward, each.error, each.waited_s
                self._emit(ev.TrajectoryScored(*scored, has_masked_placeholder(self.overlong, each)))
        self.look_at(group_id)  # The group may have been requeued and finished again meanwhile.

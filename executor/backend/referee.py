"""Decides whether each finished episode is rewarded, penalized or dropped, at once or when its group is complete.

A trajectory that awaits its group has finished, so it holds no environment or KV cache, and does not count toward
the concurrency limit.
"""

from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import replace
from typing import Any

from executor.backend.group_rewards import GroupScoring
from executor.backend.trials import Trials
from executor.storage.checkpoints import Progress
from executor.tasks.environments.data_source import source_of
from executor.tasks.episodes import Episode, EpisodeStore
from executor.tasks.outcomes import Penalized, Report, Rewarded, decide
from executor.tasks.rewards.groups import Schedule
from libra.config.executor.overlong import OverlongConfig, has_masked_placeholder
from libra.core import events as ev
from libra.core.ids import SAMPLED_AGAIN, GroupId
from libra.core.ports import Emit


class Referee:
    """Decides whether each finished episode of one environment is rewarded, penalized or dropped.

    Args:
        trials: The evidence from which the cause of each failure is found.
        lowest_rewards: The lowest reward that each data source has earned, if below 0. It is kept up to date.
        on_penalty: Called for each penalized episode.
    """

    def __init__(
        self,
        trials: Trials,
        limit_reward: float | None,
        lowest_rewards: dict[str, float],
        on_penalty: Callable[[Penalized], None] = lambda outcome: None,
    ) -> None:
        self.trials = trials
        self._limit_reward, self._lowest_rewards, self._on_penalty = limit_reward, lowest_rewards, on_penalty

    def settle(self, episode: Episode, report: Report, lowest_reward: float | None = None) -> None:
        """Store how an episode ended, and decide its outcome unless that needs a group score or `lowest_reward`."""
        episode.settle(report, self._limit_reward, lowest_reward)
        source = source_of(episode)
        if isinstance(episode.outcome, Penalized):
            self._on_penalty(episode.outcome)
        elif isinstance(episode.outcome, Rewarded) and episode.reward < self._lowest_rewards.get(source, 0.0):
            self._lowest_rewards[source] = episode.reward

    async def final_reports(
        self,
        group: Sequence[Episode],
        state: Mapping[str, Any],
        is_wanted: Callable[[], bool],
        *,
        can_resample: bool = True,
    ) -> list[Report]:
        """Return the episodes' reports after examining their failures and scoring the group. Sets no outcome.

        Once one episode needs its group to be sampled again, the others' reports are left as they are.

        Args:
            state: TRL's `trainer_state`, for the reward functions.
            is_wanted: Returns false once the group has been dropped.
            can_resample: Whether the group can be sampled again for lack of evidence.
        """
        reports = [each.report for each in group if each.report]
        for number, report in enumerate(reports):
            reports[number] = report = await report.retry() if report.retry else report
            if _is_sampled_again(report) and can_resample:
                return reports
        judged = [each for each in reports if each.group_input]
        scoring = GroupScoring(self.trials, state, is_wanted, can_resample)
        scored = iter(await scoring.score(judged) if judged else ())
        return [next(scored) if each.group_input else replace(each, waited_s=0.0) for each in reports]

    def settle_group(
        self, episodes: Sequence[Episode], reports: Sequence[Report], lowest_reward: float
    ) -> None:
        """Decide the outcomes of the episodes that were waiting for their group to complete, from their `reports`.

        Args:
            lowest_reward: The lowest reward of the group's other episodes, and at most 0.
        """
        known = (decide(each, self._limit_reward, None) for each in reports)
        lowest = min(
            [lowest_reward, *(each.reward for each in known if isinstance(each, Rewarded | Penalized))]
        )
        for episode, report in zip(episodes, reports, strict=True):
            self.settle(episode, report, min(lowest, self._lowest_rewards.get(source_of(episode), 0.0)))


def _is_sampled_again(report: Report) -> bool:
    return report.failure is not None and report.failure.ending in SAMPLED_AGAIN


def lowest_reward_of(episodes: Sequence[Episode]) -> float:
    """Return the lowest reward among the episodes that have one, or 0 if that is lower."""
    return min([0.0, *(each.reward for each in episodes if each.finished)])


class CompleteGroups:
    """Scores each training group once all its trajectories have ended, and emits the rewards that were pending."""

    def __init__(
        self,
        referee: Referee,
        store: EpisodeStore,
        progress: Progress,
        emit: Emit,
        spawn: Callable[[Coroutine[Any, Any, None], str], object],
        schedule: Schedule,
        overlong: OverlongConfig,
    ) -> None:
        self._referee, self._schedule, self._overlong = referee, schedule, overlong
        self._store, self._progress, self._emit, self._spawn = store, progress, emit, spawn
        self._scoring: set[GroupId] = set()

    def look_at(self, group_id: GroupId) -> None:
        """Start scoring the group if it awaits rewards and none of its trajectories is still running."""
        members = self._store.group(group_id)
        is_ready = all(each.report for each in members) and not all(each.outcome for each in members)
        if is_ready and group_id not in self._scoring:
            self._scoring.add(group_id)
            self._spawn(self._settle(group_id, members), f"reward of group {group_id}")

    async def _settle(self, group_id: GroupId, members: Sequence[Episode]) -> None:
        waiting = [each for each in members if not each.outcome and each.trajectory_id in self._store]
        state = self._schedule.state_at(self._progress.version)
        reports = await self._referee.final_reports(
            waiting, state, lambda: any(each.trajectory_id in self._store for each in waiting)
        )
        if again := [number for number, each in enumerate(reports) if _is_sampled_again(each)]:
            waiting, reports = [waiting[again[0]]], [reports[again[0]]]
        self._referee.settle_group(waiting, reports, lowest_reward_of(members))
        self._scoring.discard(group_id)
        for each, report in zip(waiting, reports, strict=True):
            if each.trajectory_id in self._store:
                outcome, is_placeholder = each.outcome, has_masked_placeholder(self._overlong, each)
                fault = outcome.message if isinstance(outcome, Penalized) and outcome.is_fault else ""
                scored = each.trajectory_id, each.reward, each.error, report.waited_s
                self._emit(ev.TrajectoryScored(*scored, is_placeholder, fault, each.ending))
        self.look_at(group_id)  # The group may have been requeued and finished again meanwhile.

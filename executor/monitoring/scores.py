"""Computes an evaluation's mean reward, overall and per data source. Failed episodes count as unsolved."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from statistics import fmean, stdev
from typing import Any

from executor.tasks.environments.data_source import source_of
from executor.tasks.episodes import Episode
from executor.tasks.outcomes import Penalized
from libra.record.summary.sources import UNNAMED


def scores_of(episodes: Sequence[Episode], lowest_reward: float) -> dict[str, Any]:
    """Return an evaluation's reward statistics, as fields for `eval.jsonl`.

    A failed episode counts as unsolved. It gets `lowest_reward`, or the lowest reward of any other episode if
    that is less, so that failing never beats a wrong answer. Overlong prompts are excluded.
    """
    played = [episode for episode in episodes if episode.finished or episode.error]
    unsolved = min([lowest_reward, *(episode.reward for episode in played if episode.finished)])
    scores = _scores(played, unsolved) | {"unsolved_reward": unsolved}
    by_source = _grouped(played, lambda episode: source_of(episode) or UNNAMED)
    if len(by_source) > 1:
        scores["sources"] = {name: _scores(by_source[name], unsolved) for name in sorted(by_source)}
    return scores


def _scores(episodes: Sequence[Episode], unsolved_reward: float) -> dict[str, Any]:
    def means_by(key: Callable[[Episode], Hashable]) -> list[float]:
        return [
            fmean(each.reward if each.finished else unsolved_reward for each in members)
            for members in _grouped(episodes, key).values()
        ]

    tasks = means_by(lambda episode: episode.group_id)
    questions = means_by(
        lambda episode: id(episode.task)
    )  # Repeated rows share a task object, and count as one question.
    return {
        "reward_mean": fmean(tasks),
        "reward_stderr": stdev(questions) / len(questions) ** 0.5 if len(questions) > 1 else 0.0,
        "num_tasks": len(tasks),
        "num_failed": sum(map(_has_failed, episodes)),
    }


def _has_failed(episode: Episode) -> bool:
    return not episode.finished or (isinstance(episode.outcome, Penalized) and episode.outcome.is_fault)


def _grouped(episodes: Sequence[Episode], key: Callable[[Episode], Any]) -> dict[Any, list[Episode]]:
    groups: defaultdict[Any, list[Episode]] = defaultdict(list)
    for episode in episodes:
        groups[key(episode)].append(episode)
    return groups

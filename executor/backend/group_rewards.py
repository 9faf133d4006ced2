"""Calls the reward functions that score a whole group, and finds the answers that make such a call fail."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import compress
from typing import Any, NamedTuple

from executor.backend.outages import now_s
from executor.backend.trials import Trials
from executor.tasks.environments.base import End
from executor.tasks.environments.data_source import source_of
from executor.tasks.environments.failures import ending_in, failure_of
from executor.tasks.episodes import Episode
from executor.tasks.outcomes import REWARD, TURN, Cause, Failure, Report, Scores
from executor.tasks.prompts.chat import ChatTokens
from executor.tasks.rewards.groups import Completion, GroupEnd, Reward
from executor.tasks.tools.queueing import SlotWaits


class _GroupInput(NamedTuple):
    end: GroupEnd
    completion: Completion
    source: str


def group_input_of(episode: Episode, end: GroupEnd, own: float | None, tokens: ChatTokens) -> _GroupInput:
    """Return an episode's completion and data source, as the input for reward functions that score a whole group.

    Args:
        own: The reward already given by the functions that score one response at a time.
    """
    assert own is None or isinstance(own, Reward)
    token_ids = [token for each in episode.sequences for token in compress(each.tokens, each.generated)]
    if end.chat is not None:
        completion = Completion(*end.chat, token_ids)
    else:
        prompt = episode.tokens[: episode.turn_start] if end.task.messages else None
        completion = Completion.of(end.task, tokens.as_in_trl(token_ids, prompt), token_ids)
    return _GroupInput(end, replace(completion, own=own), source_of(episode))


def reward_report(report: Report, reward: float) -> Report | Failure:
    """Return `report` with the reward added, or a `Failure` if scoring failed and `reward` is only a fallback."""
    if not isinstance(reward, Reward):
        return replace(report, reward=float(reward), grader_ending=ending_in(reward))
    if reward.error is not None:
        return replace(failure_of(reward.error, REWARD), given_reward=float(reward))
    return replace(report, reward=float(reward), scores=Scores(reward.parts, reward.metrics, reward.columns))


async def score_group(reports: Sequence[Report], state: Mapping[str, Any], trials: Trials) -> list[Report]:
    """Score a group's episodes together, and return their reports, each with a reward or a failure.

    If the reward call keeps failing, each answer is scored separately, in a group made of copies of that answer. The
    answers that still fail are to blame, and the others are scored without them.
    """
    source, results = reports[0].group_input.source, list[Report | Failure]()

    async def attempt() -> Failure | None:
        results[:] = await _call(reports, state)
        return _first_failure(results)

    failure = await attempt()
    failure = failure and await trials.examine(failure, source, attempt)
    if failure and failure.given_reward is None and failure.cause is not Cause.MACHINE:
        results, failure = await _without_culprits(reports, state, failure)
    if scored := [report for report, each in zip(reports, results, strict=True) if isinstance(each, Report)]:
        trials.note_success(source, (TURN,), 0.0, partial(_failure_of_call, scored, state))
    cause = failure.cause if failure else Cause.UNKNOWN
    return [
        each
        if isinstance(each, Report)
        else replace(report, group_input=None, failure=_blamed(report, each, cause))
        for report, each in zip(reports, results, strict=True)
    ]


def _blamed(report: Report, failure: Failure, cause: Cause) -> Failure:
    limit = report.full or ("tokens" if report.cut_off_by else "")
    return replace(failure, cause=cause, limit=str(limit))


async def _without_culprits(
    reports: Sequence[Report], state: Mapping[str, Any], failure: Failure
) -> tuple[list[Report | Failure], Failure]:
    """Rescore a group without the answers that fail by themselves. Return all results, and `failure` with a cause."""
    alone = [await _failure_of_call([each] * len(reports), state) for each in reports]
    working = [each for each, failed in zip(reports, alone, strict=True) if not failed]
    if not working:
        return [each or failure for each in alone], failure
    scored = await _call(working, state)
    cause = Cause.MACHINE if _first_failure(scored) else Cause.MODEL
    remaining = iter(scored)
    return [each or next(remaining) for each in alone], replace(failure, cause=cause)


async def _call(reports: Sequence[Report], state: Mapping[str, Any]) -> list[Report | Failure]:
    end, began_s = reports[0].group_input.end, now_s()
    with SlotWaits() as waits:
        rewards = await end.score_group(end.task, [each.group_input.completion for each in reports], state)
    group_s = now_s() - began_s - waits.seconds

    async def result_of(report: Report, reward: Reward | Exception) -> Report | Failure:
        if isinstance(reward, Exception):
            return failure_of(reward, REWARD)
        try:
            found = reward_report(report, await End(reward).final_reward())
        except ValueError as error:  # The reward is out of range.
            return failure_of(error, REWARD)
        if isinstance(found, Failure):
            return found
        scores = replace(found.scores, group_s=group_s)
        return replace(found, group_input=None, scores=scores, waited_s=waits.seconds)

    return [await result_of(*pair) for pair in zip(reports, rewards, strict=True)]


async def _failure_of_call(reports: Sequence[Report], state: Mapping[str, Any]) -> Failure | None:
    return _first_failure(await _call(reports, state))


def _first_failure(results: Sequence[Report | Failure]) -> Failure | None:
    return next((each for each in results if isinstance(each, Failure)), None)

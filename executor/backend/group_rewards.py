"""Calls the reward functions that score a whole group, and finds the answers that make such a call fail."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from typing import Any, Final, NamedTuple

from executor.backend.evidence import Caller, tick
from executor.backend.outages import now_s
from executor.backend.trials import Trial, Trials
from executor.tasks.environments.base import End
from executor.tasks.environments.failures import ending_in, failure_of
from executor.tasks.episodes import Episode
from executor.tasks.outcomes import REWARD, Cause, Failure, Report, Scores
from executor.tasks.prompts.chat import ChatTokens
from executor.tasks.rewards.groups import Completion, GroupEnd, Reward
from executor.tasks.tools.queueing import SlotWaits
from libra.core.ids import SAMPLED_AGAIN

_STAGE: Final = "group reward"
"""The stage under which calls for a whole group count as evidence, apart from those for one response."""


class _GroupInput(NamedTuple):
    end: GroupEnd
    completion: Completion
    caller: Caller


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
    caller = Caller.of(episode, episode.admitted)
    return _GroupInput(end, replace(completion, own=own), caller)


def reward_report(report: Report, reward: float) -> Report | Failure:
    """Return `report` with the reward added, or a `Failure` if scoring failed and `reward` is only a fallback."""
    if not isinstance(reward, Reward):
        return replace(report, reward=float(reward), grader_ending=ending_in(reward))
    if reward.error is not None:
        return replace(failure_of(reward.error, REWARD), given_reward=float(reward))
    return replace(report, reward=float(reward), scores=Scores(reward.parts, reward.metrics, reward.columns))


@dataclass
class GroupScoring:
    """Scores a group's episodes together. If that keeps failing, it finds the answers that are to blame.

    Attributes:
        state: TRL's `trainer_state`, for the reward functions.
        is_wanted: Returns false once the group has been dropped.
        can_resample: Whether the group can be sampled again for lack of evidence.
    """

    trials: Trials
    state: Mapping[str, Any]
    is_wanted: Callable[[], bool]
    can_resample: bool

    async def score(self, reports: Sequence[Report]) -> list[Report]:
        """Return the episodes' reports, each with a reward or a failure."""
        call = await self._first_call(reports)
        failure = await self._examine(call, may_defer=True)
        if failure and failure.given_reward is None and failure.ending not in SAMPLED_AGAIN:
            results = await self._without_culprits(reports, call)
        else:
            results = await self._concluded(call, failure)
        return [
            each if isinstance(each, Report) else _failed(report, each)
            for report, each in zip(reports, results, strict=True)
        ]

    async def _without_culprits(self, reports: Sequence[Report], whole: "_Call") -> list[Report | Failure]:
        """Score each answer in a group of its own copies, and then the group without those that keep failing."""
        alone = [await self._first_call([each] * len(reports)) for each in reports]
        culprits: dict[int, Failure] = {}
        while working := [n for n, call in enumerate(alone) if call.failure is None]:
            # This call is also the evidence that the service works after the culprits' failures.
            together = await self._first_call([reports[n] for n in working])
            if failure := await self._examine(together, may_defer=False):
                return [replace(failure, cause=Cause.MACHINE)] * len(reports)
            for number, call in enumerate(alone):
                if number not in culprits and (failure := await self._examine(call, may_defer=False)):
                    culprits[number] = failure
                    if failure.ending in SAMPLED_AGAIN:
                        return [failure] * len(reports)
            if len(working) + len(culprits) == len(reports):  # No other answer worked in a retry.
                scored = iter(together.results)
                return [culprits.get(number) or next(scored) for number in range(len(reports))]
        return await self._concluded(whole, whole.failure)

    async def _concluded(self, call: "_Call", failure: Failure | None) -> list[Report | Failure]:
        """Return a call's results, after waiting for the cause of its failure if that is still unknown."""
        if failure and failure.cause is Cause.UNKNOWN:
            failure = await self._examine(call, may_defer=False)
        if failure is None:
            return call.results
        if failure.cause is Cause.MACHINE and failure.given_reward is None:
            return [failure] * len(call.results)
        return [
            each if isinstance(each, Report) else replace(each, cause=failure.cause) for each in call.results
        ]

    async def _first_call(self, reports: Sequence[Report]) -> "_Call":
        caller, began, call = reports[0].group_input.caller, tick(), _Call(reports, self.state)
        self.trials.set_running(caller, True)
        try:
            failure = await call.make()
        finally:
            self.trials.set_running(caller, False)
        if failure is None:
            self.trials.service(caller, _STAGE).note_working(began)
        elif failure.cause is Cause.UNKNOWN:
            call.trial = Trial(self.trials, caller, failure, began, can_resample=self.can_resample)
        return call

    async def _examine(self, call: "_Call", *, may_defer: bool) -> Failure | None:
        if call.failure and call.failure.cause is Cause.UNKNOWN and call.trial:
            call.failure = await call.trial.run(call.make, self.is_wanted, may_defer=may_defer)
        return call.failure


@dataclass
class _Call:
    """A call of the reward functions for some answers, with the results of its latest attempt."""

    reports: Sequence[Report]
    state: Mapping[str, Any]
    results: list[Report | Failure] = field(default_factory=list)
    failure: Failure | None = None
    trial: Trial | None = None

    async def make(self) -> Failure | None:
        self.results = await _call(self.reports, self.state)
        failures = (replace(each, stage=_STAGE) for each in self.results if isinstance(each, Failure))
        self.failure = next(failures, None)
        return self.failure


def _failed(report: Report, failure: Failure) -> Report:
    limit = report.full or ("tokens" if report.cut_off_by else "")
    return replace(report, group_input=None, failure=replace(failure, stage=REWARD, limit=str(limit)))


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

"""A weighted sum of reward functions that keeps the individual scores for logging."""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from statistics import fmean
from typing import Any, Final

from executor.tasks.environments.base import Task
from executor.tasks.rewards.groups import Completion, Reward, Schedule, Scores, trial_group
from executor.tasks.rewards.reward_function import RewardFailed, RewardFunction
from libra.config.tasks.parts import Part
from libra.core.errors import Function, UserError

_LOG: Final = logging.getLogger(__name__)


class WeightedRewards:
    """A weighted sum of reward functions.

    The constructor loads each function, normally in its own process, and raises `UserError` on failure.

    Args:
        on_error: The reward to use if a call fails, or None to raise.
        is_all: Whether nothing else adds to the reward. If so, a single function's metrics are logged without
            its name.
    """

    schedule = Schedule()
    """The run's group size and step counts, used for test calls."""

    def __init__(
        self, parts: Sequence[Part], timeout_s: float, concurrency: int, on_error: float | None, is_all: bool
    ) -> None:
        self.name = " + ".join(part.function for part in parts)
        self._named = [piece for part in parts for piece in (" + ", Function(part.function))][1:]
        labels = [part.function.rpartition(":")[2] for part in parts]
        self._functions = {
            label if labels.count(label) == 1 else f"{label}_{number}": (
                part.weight,
                RewardFunction(part.function, part.kwargs, timeout_s=timeout_s, max_concurrent=concurrency),
            )
            for number, (label, part) in enumerate(zip(labels, parts, strict=True))
        }
        self.needs_answer = any(function.needs_answer for _, function in self._functions.values())
        self.is_single = is_all and len(parts) == 1
        self._on_error = on_error

    def settle_forms(self, task: Task) -> None:
        """Test whether each function with an ambiguous signature scores one response or a group.

        Raises:
            UserError: If a function supports neither.
        """
        with ThreadPoolExecutor(1) as thread:  # The calling thread may already have an event loop.
            for _, function in self._functions.values():
                if function.is_unsettled:
                    thread.submit(asyncio.run, function.settle_form(task)).result()

    def assume_groups(self) -> None:
        """Assume that each function whose signature is inconclusive scores a whole group, as in TRL."""
        for _, function in self._functions.values():
            if function.is_unsettled:
                function.take_form("group")

    @property
    def of_groups(self) -> list[str]:
        """The labels of the TRL-style functions, which score a whole group per call."""
        return [label for label, (_, function) in self._functions.items() if function.is_trls]

    @property
    def of_responses(self) -> list[str]:
        """The labels of the functions that score one response per call."""
        return [label for label, (_, function) in self._functions.items() if not function.is_trls]

    @property
    def weighted(self) -> list[str]:
        """The labels of the reward functions that have a nonzero weight."""
        return [label for label, (weight, _) in self._functions.items() if weight]

    @property
    def digests(self) -> dict[str, str]:
        """The fingerprint of each function's code, by label."""
        return {label: function.digest for label, (_, function) in self._functions.items()}

    def files_read(self) -> list[str]:
        """Return the user's files that the functions have read so far."""
        return [path for _, function in self._functions.values() for path in function.files_read()]

    async def __call__(self, task: Task, text: str, token_ids: Sequence[int]) -> Reward:
        """Return the weighted reward for one response. TRL-style functions get a group of one.

        A failure returns the `on_error` reward if set, and otherwise raises `RewardFailed`.
        """
        return await self._sum_of(list(self._functions), task, text, token_ids)

    async def own_part(self, task: Task, text: str) -> Reward:
        """Return the weighted sum of the functions that score one response at a time.

        A failure returns the `on_error` reward if set, and otherwise raises `RewardFailed`.
        """
        return await self._sum_of(self.of_responses, task, text, ())

    async def _sum_of(self, labels: list[str], task: Task, text: str, token_ids: Sequence[int]) -> Reward:
        try:
            scores = {
                label: await self._functions[label][1].scores(task, text, token_ids) for label in labels
            }
            return self._summed(task, scores, None)
        except RewardFailed as error:
            if isinstance(fallback := self._fallback_for(error), RewardFailed):
                raise
            return fallback

    async def score_group(self, task: Task, group: Sequence[Completion], state: Mapping[str, Any]) -> Scores:
        """Return each completion's total reward or error.

        If a call fails, every completion gets the `on_error` reward if set, and otherwise the error.
        """
        calls = (self._functions[label][1].group_scores(task, group, state) for label in self.of_groups)
        answers: list[Any] = await asyncio.gather(*calls, return_exceptions=True)
        if failure := next((each for each in answers if isinstance(each, BaseException)), None):
            if not isinstance(failure, RewardFailed):
                raise failure
            return [self._fallback_for(failure)] * len(group)
        metrics = {name: fmean(values) for answer in answers for name, values in answer["metrics"].items()}
        rewards: Scores = []
        for number, member in enumerate(group):
            scores = {
                label: each["scores"][number] for label, each in zip(self.of_groups, answers, strict=True)
            }
            try:
                own = member.own
                reward = own if own is not None and own.error else self._summed(task, scores, own)
            except RewardFailed as error:
                rewards.append(self._fallback_for(error))
                continue
            reward.metrics = metrics
            reward.columns = {name: each[number] for a in answers for name, each in a["columns"].items()}
            rewards.append(reward)
        return rewards

    def _summed(self, task: Task, scores: Mapping[str, Mapping[str, float]], own: Reward | None) -> Reward:
        terms, parts = ([], {}) if own is None else ([float(own)], dict(own.parts))
        for label, found in scores.items():
            if "score" in found:
                terms.append(self._functions[label][0] * found["score"])
            if self.is_single:
                parts = {key: value for key, value in found.items() if key != "score"}
            else:
                parts |= {
                    label if key == "score" else f"{label}/{key}": value for key, value in found.items()
                }
        if not terms:
            raise RewardFailed(
                ("reward_function ", *self._named, f", task {task.prompt_id}: returned only None")
            )
        reward = Reward(sum(terms))
        reward.parts = parts
        return reward

    def _fallback_for(self, error: RewardFailed) -> Reward | RewardFailed:
        if self._on_error is None:
            return error
        reward = Reward(self._on_error)
        reward.parts, reward.error = {}, error
        return reward

    async def try_group(self, task: Task, *, as_chat: bool = False) -> str:
        """Test the functions that score whole groups, and return a summary line for the `check` command.

        They get dummy completions, whose token ids are just UTF-8 bytes.

        Args:
            as_chat: Pass chat messages even if the task has none.

        Raises:
            UserError: If scoring fails and no fallback reward is set.
        """
        size = self.schedule.group_size
        group = trial_group(task, size, as_chat=as_chat)
        try:
            for label in self.of_groups:
                await self._functions[label][1].group_scores(task, group, self.schedule.state_at(0))
        except RewardFailed as error:
            if self._on_error is None:
                raise UserError(f"scoring a trial group: {error}; fix it") from error
            _LOG.warning("warning: scoring a trial group: %s", error)
        return f"each prompt's {size} completions go to {', '.join(self.of_groups)} in one call, as a group"

    async def close(self) -> None:
        """Stop the reward functions' worker processes."""
        for _, function in self._functions.values():
            await function.close()


def rewards_of(environment: object) -> WeightedRewards | None:
    """Return the reward functions of a `dataset` or `agent` environment."""
    found = getattr(environment, "_reward", None)
    return found if isinstance(found, WeightedRewards) else None

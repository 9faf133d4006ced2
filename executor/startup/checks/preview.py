"""A preview of a job's first prompts, its stop tokens and the rewards of reference answers.

Environments do not declare their answer format, so common formats are tried until one scores higher than an
empty response.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from executor.startup.checks.trial import Trial
from executor.tasks.environments.base import End, Environment, Observation, Task, ToolCall, call_tool
from executor.tasks.environments.lifetime import checked, fault_of
from executor.tasks.environments.oversized import is_oversized
from executor.tasks.prompts.chat import ChatTokens
from executor.tasks.rewards.groups import Completion
from executor.tasks.rewards.weighted_rewards import WeightedRewards, rewards_of
from executor.tasks.tools.queueing import WorkLimit
from executor.tasks.tools.result import EnvironmentFailed
from libra.config.executor.block import ExecutorConfig

_ANSWER_FORMATS: Final = (
    "{}",
    "\\boxed{{{}}}",
    "Answer: {}",
    "<answer>{}</answer>",
    "#### {}",
    "The answer is ${}$.",
    "<think>Let me think.</think>\n<answer>\\boxed{{{}}}</answer>",
    "```python\n{}\n```",
)
_MAX_TURNS: Final = 8
_TASK_S: Final = 120.0
_SHOWN_CHARACTERS: Final = 60


@dataclass(slots=True)
class TaskPreview:
    """One task's rendered prompt, and the rewards of its reference answer and of an empty response.

    `response` is the reference answer in the best-scoring format tried. A reward is None if scoring failed,
    and `fault` gives the reason.
    """

    place: str
    prompt: str = ""
    num_tokens: int = 0
    response: str | None = None
    reward: float | None = None
    empty_reward: float | None = None
    fault: str = ""
    warnings: list[str] = field(default_factory=list[str])

    @property
    def is_paid(self) -> bool:
        """Whether the reference answer got a reward, and it exceeds any reward of an empty response."""
        return self.reward is not None and (self.empty_reward is None or self.reward > self.empty_reward)

    def rewards(self) -> str:
        """Describe the rewards of the reference answer and of an empty response."""
        if self.response is None:
            return self.fault or "there is no reference answer to score"
        right, empty = (
            "no reward" if each is None else f"{each:g}" for each in (self.reward, self.empty_reward)
        )
        shown = self.response[:_SHOWN_CHARACTERS] + "..." * (len(self.response) > _SHOWN_CHARACTERS)
        fault = f" ({self.fault})" if None in (self.reward, self.empty_reward) else ""
        return f"the reference as {shown!r} earns {right}; an empty response earns {empty}{fault}"


class Previewer:
    """Renders an environment's first prompts and scores their reference answers.

    Prompts are not rendered if `tokens` is None (transformers is not installed).
    """

    def __init__(
        self, environment: Environment, tokens: ChatTokens | None, config: ExecutorConfig, seed: int
    ) -> None:
        self._trial = Trial(environment, seed, config.tool_timeout_s, tokens)
        self._tokens = tokens
        self._config = config

    def first(self, count: int) -> list[TaskPreview]:
        """Preview the first `count` tasks, running their tools and rewards, then close the environment."""
        tasks = self._trial.environment.tasks

        async def work() -> list[TaskPreview]:
            return [await self._preview(i, tasks[i]) for i in range(min(count, len(tasks)))]

        return self._trial.run(work)

    def stops(self) -> str:
        """Describe the stop tokens, stop strings and token limit that end a turn."""
        rules = self._trial.environment.turn_rules
        sampling, tokens = self._config.sampling.bounded(rules.max_tokens, rules.stop), self._tokens
        ends = [f"{tokens.decode([i], special=True)} ({i})" for i in tokens.stop_token_ids] if tokens else []
        return ", ".join([*ends, *map(repr, sampling.stop), f"or {sampling.max_new_tokens:,} tokens"])

    async def _preview(self, index: int, task: Task) -> TaskPreview:
        found = TaskPreview(getattr(task, "place", "") or f"task {index}")
        try:
            async with self._trial.episode(index) as (_, prompt):
                if is_oversized(prompt, self._config.trainer.max_seq_length_tokens):
                    found.fault = "its prompt is far too long, and is skipped"
                    return found
                if self._tokens is not None:
                    token_ids = self._tokens.first_prompt(prompt)
                    found.prompt, found.num_tokens = (
                        self._tokens.decode(token_ids, special=True),
                        len(token_ids),
                    )
                    problem = self._tokens.prompt_problem(prompt)
                    found.warnings = [*filter(None, [problem]), *self._tokens.prompt_warnings(prompt)]
        except BaseException as error:
            found.fault = f"it does not start: {fault_of(error)}"
            return found
        if responses := _reference_responses(task):
            try:
                async with WorkLimit(_TASK_S):
                    await self._score_responses(index, responses, found)
            except TimeoutError:
                found.fault = f"scoring its reference took more than {_TASK_S:g} s"
        return found

    async def _score_responses(self, index: int, responses: Sequence[str], found: TaskPreview) -> None:
        rewards = rewards_of(self._trial.environment)
        in_groups = rewards if rewards and rewards.of_groups else None
        empty = None if in_groups else await self._reward(index, "", found)
        for response in responses:
            if in_groups:
                reward, empty = await self._score_against_empty(in_groups, index, response, found)
            else:
                reward = await self._reward(index, response, found)
            if found.response is None or (
                reward is not None and (found.reward is None or reward > found.reward)
            ):
                found.response, found.reward, found.empty_reward = response, reward, empty
            if found.is_paid:
                break

    async def _score_against_empty(
        self, rewards: WeightedRewards, index: int, response: str, found: TaskPreview
    ) -> tuple[float | None, float | None]:
        """Return the rewards of `response` and of an empty response, for rewards that score a whole group.

        All other responses in the group are empty.
        """
        task, group = self._trial.environment.tasks[index], list[Completion]()
        try:
            for text in (response, ""):
                ids = (
                    [*self._tokens.encode(text, plain=True), *self._tokens.stop_token_ids[:1]]
                    if self._tokens
                    else []
                )
                own = await rewards.own_part(task, text) if rewards.of_responses else None
                group.append(replace(Completion.of(task, text, ids or [0]), own=own))
            group += group[1:] * (rewards.schedule.group_size - 2)
            scores = (await rewards.score_group(task, group, rewards.schedule.state_at(0)))[:2]
        except EnvironmentFailed as error:
            scores = [error, error]
        found.fault = next((str(each) for each in scores if isinstance(each, Exception)), found.fault)
        right, empty = (None if isinstance(each, Exception) else float(each) for each in scores)
        return right, empty

    async def _reward(self, index: int, response: str, found: TaskPreview) -> float | None:
        """Return the reward of an episode that gives `response` in every turn, or None on failure."""
        try:
            async with self._trial.episode(index) as (episode, _):
                if (end := await self._play(episode, response)) is not None:
                    return float(await end.final_reward(self._config.score_timeout_s))
                found.fault = f"the episode continues after {_MAX_TURNS} such turns"
        except BaseException as error:
            found.fault = fault_of(error)
        return None

    async def _play(self, episode: Any, response: str) -> End | None:
        token_ids = self._tokens.encode(response, plain=True) if self._tokens else []
        for _ in range(_MAX_TURNS):
            outcome = checked(episode.step(response, token_ids), (ToolCall, End), "step")
            if isinstance(outcome, ToolCall):
                result = await call_tool(outcome, self._config.tool_timeout_s)
                outcome = checked(episode.observe(result), (Observation, End), "observe")
            if isinstance(outcome, End):
                return outcome
        return None


def _reference_responses(task: Task) -> list[str]:
    """Return the task's reference solution, and its answer in each commonly expected format."""
    solution, answer = getattr(task, "solution", ""), "" if task.answer is None else str(task.answer)
    stored = getattr(task, "meta", {}).get("answer")
    stored = stored.get("target") if isinstance(stored, dict) else stored
    answers = [answer, answer.rpartition("####")[2].strip()]
    answers += [str(each) for each in stored[:1]] if isinstance(stored, list) else []
    responses = [form.format(each) for each in dict.fromkeys(answers) if each for form in _ANSWER_FORMATS]
    return [solution, *responses] if solution else responses


def reward_warnings(previews: Sequence[TaskPreview]) -> list[str]:
    """Warn if reference answers score no higher than empty responses."""
    judged = [each for each in previews if each.response is not None]
    unpaid = [each for each in judged if not each.is_paid]
    if not unpaid:
        return []
    return [
        f"the reference answer earns no more than an empty response in {len(unpaid)} of {len(judged)} tasks tried "
        f"({unpaid[0].place}: {unpaid[0].rewards()}); check the reward and the answer column, unless the reward "
        "needs a form of answer that was not tried"
    ]

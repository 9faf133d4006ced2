"""Checks that a job's first prompts render and fit, and previews them with their stop tokens and rewards.

Environments do not declare their answer format, so common formats are tried until one scores higher than an
empty response.
"""

import inspect
import logging
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Final

from executor.startup.checks.context import longest_choice, require_room
from executor.startup.checks.template import template_error
from executor.startup.plan import RunPlan
from executor.startup.tasks import HostsPrograms
from executor.tasks.environments.base import End, Environment, Observation, Task, ToolCall, call_tool
from executor.tasks.environments.in_driver import run_environments
from executor.tasks.environments.lifetime import (
    IS_TRIAL,
    OpenEpisodes,
    checked,
    close_environment,
    fault_of,
    reset_in_time,
)
from executor.tasks.prompts.chat import ChatTokens
from executor.tasks.prompts.oversized import is_oversized, most_characters
from executor.tasks.rewards.groups import Completion
from executor.tasks.rewards.weighted_rewards import WeightedRewards, rewards_of
from executor.tasks.tools.queueing import WorkLimit
from executor.tasks.tools.result import EnvironmentFailed
from libra.config.executor.block import ExecutorConfig
from libra.core.errors import Key, UserError
from libra.core.streams import stream
from libra.job.deriving.context import PROMPT_TOKENS
from libra.workloads.prompt_lengths import Longest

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


_LOG: Final = logging.getLogger(__name__)
_NUM_PROMPTS_LOOKED_AT: Final = 256
_NUM_SLOW_RESETS: Final = 8
_NUM_AGENTS: Final = 3
"""The number of agent programs started to check prompts. It is small, since data rows do not predict prompt
length.
"""


@dataclass(slots=True)
class TaskPreview:
    """One task's rendered prompt, and the rewards of its reference answer and of an empty response.

    `response` is the reference answer in the best-scoring format tried. A reward is None if scoring failed,
    and `fault` gives the reason. `template_error` says why Libra would misread the model's turns.
    """

    place: str
    prompt: str = ""
    num_tokens: int = 0
    response: str | None = None
    reward: float | None = None
    empty_reward: float | None = None
    fault: str = ""
    warnings: list[str] = field(default_factory=list[str])
    template_error: UserError | None = None

    @property
    def is_paid(self) -> bool:
        """Whether the reference answer was scored, and beats an empty response if that was scored too."""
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
        found = TaskPreview(_place(task, index))
        try:
            async with self._trial.episode(index) as (episode, prompt):
                if is_oversized(prompt, self._config.trainer.max_seq_length_tokens):
                    found.fault = "its prompt is far too long, and is skipped"
                    return found
                if self._tokens is not None:
                    token_ids = self._tokens.first_prompt(prompt)
                    found.prompt = self._tokens.decode(token_ids, special=True)
                    found.num_tokens = len(token_ids)
                    problem = self._tokens.prompt_problem(prompt)
                    found.warnings = [*filter(None, [problem]), *self._tokens.prompt_warnings(prompt)]
                    if not problem:
                        found.template_error = template_error(
                            self._tokens, self._config, self._trial.environment, episode, prompt
                        )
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


class Trial:
    """Opens and closes an environment's episodes for preflight checks.

    Args:
        seed: The experiment's seed.
        reset_limit_s: The timeout for an asynchronous `reset`.
        tokens: The tokenizer for an agent program's requests.
    """

    def __init__(
        self, environment: Environment, seed: int, reset_limit_s: float, tokens: ChatTokens | None = None
    ) -> None:
        if isinstance(environment, HostsPrograms):
            environment.use_trial_tokens(tokens)
        self.environment = environment
        self._seed = seed
        self._reset_limit_s = reset_limit_s
        self._open = OpenEpisodes()
        self.is_slow = False
        """Whether any `reset` was asynchronous, for example to start a container."""

    @asynccontextmanager
    async def episode(self, index: int) -> AsyncIterator[tuple[Any, Observation]]:
        """Yield a new episode of task `index` and its initial prompt. Environment errors propagate."""
        rng = stream(self._seed, "environment.episode", index)
        state: Any = self.environment.reset(self.environment.tasks[index], rng)
        if inspect.isawaitable(state):
            self.is_slow = True
            state = await reset_in_time(state, self._reset_limit_s, on_late=self._open.discard)
        self._open.add(state, state)
        try:
            yield state, checked(state.first_prompt, (Observation,), "first_prompt")
        finally:
            await self._open.close_all()

    def run[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run `work` on an event loop, and then close the environment."""

        async def closing() -> T:
            IS_TRIAL.set(True)
            try:
                return await work()
            finally:
                await self._open.close_all()
                await close_environment(self.environment)

        return run_environments(closing())


def check_prompts(plan: RunPlan, tokens: ChatTokens | None) -> None:
    """Warn about overlong prompts. Raise UserError for template errors or unusable tasks (see `skip_bad_rows`).

    Tokenizing a large dataset takes minutes, so prompts that are certain to fit are mostly skipped.
    """
    if tokens is None:
        return
    experiment, kind = plan.resolved.experiment, plan.environment_kind
    trial = Trial(plan.environment, experiment.seed, plan.config.tool_timeout_s, tokens)
    # TRL gives every prompt the full completion length, so warn its users about prompts that get less.
    room = plan.config.sampling.max_new_tokens if plan.trainer.grpo.convention == "trl" else 1
    context, longest = experiment.heterogeneous_rollout.max_model_len, longest_choice(plan.resolved)
    survey = _PromptScan(trial, tokens, plan.config, context, room, longest)
    trial.run(survey.look)
    for problem, place in survey.problems.items():
        raise UserError(f"{problem} (first in {place})")
    if error := survey.template_error:
        if not plan.is_resumed:
            raise error
        # The fixes change settings or files that a resumed run must keep.
        _LOG.warning("warning: this run resumes, but a new one would be rejected: %s", error)
    for warning, place in survey.warnings.items():
        _LOG.warning("warning: %s (first in %s)", warning, place)
    if survey.faults:
        index, fault = next(iter(survey.faults.items()))
        first = f"{_place(plan.environment.tasks[index], index)} does not start: {fault}"
        if len(survey.faults) == survey.num_opened:
            raise UserError(f"{kind}: {first}")
        counts = f"{len(survey.faults):,} of {survey.num_opened:,} tasks tried"
        _skip_or_refuse(plan, f"{kind}: {first} ({counts})")
    if longest:
        _check_chosen_context(plan, tokens, survey)
    _report_lengths(survey, plan)


def _check_chosen_context(plan: RunPlan, tokens: ChatTokens, survey: "_PromptScan") -> None:
    """Raise UserError unless the longest prompts of training and evaluation get their whole answers."""
    resolved, config = plan.resolved, plan.config
    scans = [(survey, config.sampling, plan.environment_kind)]
    if held_out := plan.splits.held_out:
        trial = Trial(held_out.environment, resolved.experiment.seed, config.tool_timeout_s, tokens)
        scan = _PromptScan(trial, tokens, config, survey.limit, longest_tokens=longest_choice(resolved))
        trial.run(scan.look)
        scans.append((scan, config.evaluation.sampling(config.sampling), held_out.source))
    for scan, sampling, source in scans:
        turn_tokens = sampling.bounded(scan.rules.max_tokens, scan.rules.stop).max_new_tokens
        require_room(resolved, scan.lengths, turn_tokens, source)


def _skip_or_refuse(plan: RunPlan, problem: str) -> None:
    may_skip = getattr(getattr(plan.environment, "config", None), "skip_bad_rows", None)
    if not may_skip:
        skipping = (
            () if may_skip is None else (", or set ", Key("workload.environment.skip_bad_rows"), ": true")
        )
        raise UserError(problem, fix=("fix or remove such tasks", *skipping))
    _LOG.warning("warning: %s; a run leaves such tasks out", problem)


def _report_lengths(survey: "_PromptScan", plan: RunPlan) -> None:
    kind, tasks = plan.environment_kind, plan.environment.tasks
    if huge := survey.oversized:
        place = _place(tasks[huge[0]], huge[0])
        found = f"its prompt exceeds {most_characters(survey.limit):,} characters"
        if len(huge) == len(tasks):
            raise UserError(f"{found}; shorten it", place=place)
        _skip_or_refuse(plan, f"{place}: {found} ({len(huge):,} of {len(tasks):,} tasks)")
    enough = max([*survey.cramped, *survey.too_long.values()], default=0) + survey.room
    if survey.cramped:
        _LOG.warning(
            "warning: heterogeneous_rollout.max_model_len: %d leaves %d of %d prompts less room than max_new_tokens; "
            "%d would fit all",
            *(survey.limit, len(survey.cramped), len(tasks), enough),
        )
    if not (too_long := survey.too_long):
        return
    key, problem = "heterogeneous_rollout.max_model_len", f"{survey.limit} leaves no room for an answer to"
    remedy = f"{enough} would fit all"
    if len(too_long) + len(huge) == len(tasks):
        raise UserError(f"{problem} any task of {kind}; raise it ({remedy})", key=key)
    counts = f"{len(too_long):,} of {len(plan.environment.tasks):,} tasks"
    _LOG.warning(
        "warning: %s: %s %s, which are skipped (the first is task %d; %s)",
        key,
        problem,
        counts,
        min(too_long),
        remedy,
    )


class _PromptScan:
    """A scan of the tasks' initial prompts for length problems and errors.

    Args:
        longest_tokens: If not 0, also measure the prompts that are probably the longest below this limit.

    Attributes:
        too_long: Overlong prompts' token counts, by task index.
        faults: Why each failed task did not start.
        problems, warnings: Each chat template error or warning, with the first place in the data that caused it.
        template_error: Why Libra would misread the model's turns, or None.
        oversized: The tasks too large to tokenize.
        cramped: The lengths of prompts that leave fewer than `room` tokens for the response.
        lengths: The token counts of all measured prompts.
    """

    def __init__(
        self,
        trial: Trial,
        tokens: ChatTokens,
        config: ExecutorConfig,
        limit: int,
        room: int = 1,
        longest_tokens: int = 0,
    ) -> None:
        self._trial, self._tokens, self.limit, self.room = trial, tokens, limit, room
        self._config = config
        self.template_error: UserError | None = None
        self._longest_tokens = longest_tokens
        self.rules = trial.environment.turn_rules
        self.lengths: set[int] = set()
        self.oversized: list[int] = []
        self.cramped: list[int] = []
        self.too_long: dict[int, int] = {}
        self.faults: dict[int, str] = {}
        self.problems: dict[str, str] = {}
        self.warnings: dict[str, str] = {}
        self.num_opened = 0

    async def look(self) -> None:
        # The first tasks measure the chat template's overhead. A token has at least one byte, so a later task
        # is tokenized only if it has enough bytes to be too long, or a new sequence of roles.
        added_tokens = 0
        shapes: set[tuple[object, ...]] = set()
        unmeasured = Longest[int](self._longest_tokens)
        environment = self._trial.environment
        tasks = (
            environment.tasks[:_NUM_AGENTS] if isinstance(environment, HostsPrograms) else environment.tasks
        )
        for index, task in enumerate(tasks):
            is_sample = index < (_NUM_SLOW_RESETS if self._trial.is_slow else _NUM_PROMPTS_LOOKED_AT)
            shape = (bool(_tools(task)), *((each.role, *each.extra) for each in task.messages))
            is_new = shape not in shapes
            shapes.add(shape)
            text = _bytes_of(task)
            may_be_long = len(self.too_long) == index or added_tokens + len(text) + self.room > self.limit
            if not (is_sample or is_new or may_be_long):
                if self._longest_tokens and added_tokens + len(text) > PROMPT_TOKENS:
                    unmeasured.add(text, index)
                continue
            self.num_opened += 1
            length = await self._measure(index, task, is_new)
            if self.faults.pop(index, None):  # Only a task that fails twice counts.
                length = await self._measure(index, task, is_new)
            if is_sample and length:
                added_tokens = max(
                    added_tokens, length - len(self._tokens.encode(str(task.text), plain=True))
                )
            if length >= self.limit:
                self.too_long[index] = length
            elif length and length + self.room > self.limit:
                self.cramped.append(length)
        for index in unmeasured.items()[: _NUM_SLOW_RESETS if self._trial.is_slow else None]:
            await self._measure(index, tasks[index], False)
            self.faults.pop(index, None)

    async def _measure(self, index: int, task: Task, is_new: bool) -> int:
        """Return the token count of a task's initial prompt, or 0 if it cannot be tokenized.

        A bad prompt in a data file raises UserError, unless `skip_bad_rows` is set.
        """
        prompt: Observation | None = None
        try:
            async with self._trial.episode(index) as (episode, prompt):
                if is_oversized(prompt, self.limit):
                    self.oversized.append(index)
                    return 0
                if not (length := len(self._tokens.first_prompt(prompt))):
                    raise UserError("first_prompt is empty")
                if is_new and (problem := self._tokens.prompt_problem(prompt)):
                    self.problems.setdefault(problem, _place(task, index))
                for warning in self._tokens.prompt_warnings(prompt) if is_new else ():
                    self.warnings.setdefault(warning, _place(task, index))
                self.template_error = self.template_error or template_error(
                    self._tokens, self._config, self._trial.environment, episode, prompt
                )
                self.lengths.add(length)
                return length
        except BaseException as error:
            self.faults[index] = fault_of(error)
        may_skip = getattr(getattr(self._trial.environment, "config", None), "skip_bad_rows", False)
        if prompt is not None and getattr(task, "place", "") and not may_skip:
            raise UserError(
                self.faults[index],
                place=task.place,
                fix=("fix its prompt, or set ", Key("workload.environment.skip_bad_rows"), ": true"),
            )
        return 0


def _place(task: Task, index: int) -> str:
    return getattr(task, "place", "") or f"task {index}"


def _tools(task: Task) -> object:
    return getattr(task, "tools", ())


def _bytes_of(task: Task) -> bytes:
    texts = [message.content for message in task.messages] or [str(task.text)]
    texts += [str(each) for each in (_tools(task), *(message.extra for message in task.messages)) if each]
    return "".join(texts).encode("utf-8", "replace")

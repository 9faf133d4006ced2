"""Preflight checks that the initial prompts render, fit the context and describe their tools."""

import logging
from typing import Final

from executor.startup.checks.trial import Trial
from executor.startup.plan import RunPlan
from executor.tasks.environments.base import Observation, Task
from executor.tasks.environments.hosting import HostsPrograms
from executor.tasks.environments.lifetime import fault_of
from executor.tasks.environments.oversized import is_oversized, most_characters
from executor.tasks.prompts.chat import ChatTokens
from libra.core.error_parts import Key
from libra.core.errors import UserError

_LOG: Final = logging.getLogger(__name__)
NUM_PROMPTS_LOOKED_AT: Final = 256
_NUM_SLOW_RESETS: Final = 8
_NUM_AGENTS: Final = 3
"""The number of agent programs started to check prompts. It is small, since data rows do not predict prompt
length.
"""


def check_prompts(plan: RunPlan, tokens: ChatTokens | None) -> None:
    """Warn about overlong prompts. Raise UserError for a task that cannot be used, unless `skip_bad_rows` is set.

    Tokenizing a large dataset takes minutes, so prompts that are certain to fit are mostly skipped.
    """
    if tokens is None:
        return
    experiment, kind = plan.resolved.experiment, plan.environment_kind
    trial = Trial(plan.environment, experiment.seed, plan.config.tool_timeout_s, tokens)
    # TRL gives every prompt the full completion length, so warn its users about prompts that get less.
    room = plan.config.sampling.max_new_tokens if plan.trainer.grpo.convention == "trl" else 1
    survey = _PromptScan(trial, tokens, experiment.heterogeneous_rollout.max_model_len, room)
    trial.run(survey.look)
    for problem, place in survey.problems.items():
        raise UserError(f"{problem} (first in {place})")
    for warning, place in survey.warnings.items():
        _LOG.warning("warning: %s (first in %s)", warning, place)
    if survey.faults:
        index, fault = next(iter(survey.faults.items()))
        first = f"{_place(plan.environment.tasks[index], index)} does not start: {fault}"
        if len(survey.faults) == survey.num_opened:
            raise UserError(f"{kind}: {first}")
        counts = f"{len(survey.faults):,} of {survey.num_opened:,} tasks tried"
        _skip_or_refuse(plan, f"{kind}: {first} ({counts})")
    _report_lengths(survey, plan)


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
        place, found = (
            _place(tasks[huge[0]], huge[0]),
            f"its prompt exceeds {most_characters(survey.limit):,} characters",
        )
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

    Attributes:
        too_long: Overlong prompts' token counts, by task index.
        faults: Why each failed task did not start.
        problems, warnings: Where in the data each fault of the chat template, and each warning, first occurred.
        oversized: The tasks too large to tokenize.
        cramped: The lengths of prompts that leave fewer than `room` tokens for the response.
    """

    def __init__(self, trial: Trial, tokens: ChatTokens, limit: int, room: int = 1) -> None:
        self._trial, self._tokens, self.limit, self.room = trial, tokens, limit, room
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
        environment = self._trial.environment
        tasks = (
            environment.tasks[:_NUM_AGENTS] if isinstance(environment, HostsPrograms) else environment.tasks
        )
        for index, task in enumerate(tasks):
            is_sample = index < (_NUM_SLOW_RESETS if self._trial.is_slow else NUM_PROMPTS_LOOKED_AT)
            shape = (bool(_tools(task)), *((each.role, *each.extra) for each in task.messages))
            is_new = shape not in shapes
            shapes.add(shape)
            may_be_long = (
                len(self.too_long) == index or added_tokens + _num_bytes(task) + self.room > self.limit
            )
            if not (is_sample or is_new or may_be_long):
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

    async def _measure(self, index: int, task: Task, is_new: bool) -> int:
        """Return the token count of a task's initial prompt, or 0 if it cannot be tokenized.

        A bad prompt in a data file raises UserError, unless `skip_bad_rows` is set.
        """
        prompt: Observation | None = None
        try:
            async with self._trial.episode(index) as (_, prompt):
                if is_oversized(prompt, self.limit):
                    self.oversized.append(index)
                    return 0
                if not (length := len(self._tokens.first_prompt(prompt))):
                    raise UserError("first_prompt is empty")
                if is_new and (problem := self._tokens.prompt_problem(prompt)):
                    self.problems.setdefault(problem, _place(task, index))
                for warning in self._tokens.prompt_warnings(prompt) if is_new else ():
                    self.warnings.setdefault(warning, _place(task, index))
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


def _num_bytes(task: Task) -> int:
    texts = [message.content for message in task.messages] or [str(task.text)]
    texts += [str(each) for each in (_tools(task), *(message.extra for message in task.messages)) if each]
    return sum(len(text.encode("utf-8", "replace")) for text in texts)

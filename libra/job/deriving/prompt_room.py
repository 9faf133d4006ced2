"""Lengthens a context that Libra chose, so that the longest prompts of the job's data get their whole answers.

Only the data and the model's tokenizer decide the result, so a simulation and a real run agree.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from importlib.util import find_spec
from math import ceil
from pathlib import Path
from typing import Any, Final, NamedTuple

from libra.config.model_files import tokenizer_file
from libra.config.tasks import prompt_columns
from libra.config.tasks.coding import CodeAgentConfig, R2EGymConfig
from libra.config.tasks.questions import DapoMathConfig, DatasetConfig, Gsm8kConfig, SearchR1Config
from libra.config.tasks.registry import TASK_CONFIGS, TaskConfig, merged, task_config
from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.job.choices import CHOSEN
from libra.job.deriving.context import CONTEXT, PROMPT_TOKENS, longest_trainable, turns_of
from libra.job.deriving.episodes import task_limits
from libra.job.deriving.evaluation import EVALUATION, held_out_data, training_data
from libra.job.deriving.table import local_tokenizers
from libra.job.spec import Spec
from libra.system.tables.folders import training_files
from libra.workloads.mix import about_source
from libra.workloads.prompt_lengths import LongestPrompts, PromptColumns, longest_prompts

_UNIT: Final = 256
_TEMPLATE_TOKENS: Final = 512
"""The tokens allowed for a chat template's own text and a built-in task's instructions."""
_TOOLS_TOKENS: Final = 1024
"""The tokens allowed for the descriptions of a repair task's tools."""


class _Data(NamedTuple):
    """The training or evaluation data of a task, which is None for a user's own environment."""

    task: TaskConfig | None
    path: Path
    turn_tokens: int


class _Need(NamedTuple):
    """The context that some data needs.

    Attributes:
        least_tokens: Holds the longest prompt and one whole turn.
        roomy_tokens: Also leaves a task of several turns the room that it has with short prompts.
        reason: Describes the longest prompt to the user.
    """

    least_tokens: int
    roomy_tokens: int
    reason: str


def make_room_for_prompts(spec: Spec, fits: Callable[[int], bool]) -> list[Finding]:
    """Raise a chosen `max_model_len` to what the prompts of all data sources need, and return notes on that.

    A context that the job gives, or that a resumed run keeps, stays as it is. So does the limit on a turn.

    Args:
        fits: Returns whether a context length fits in GPU memory under some placement on the job's cluster.

    Raises:
        UserError: If the needed context does not fit.
    """
    context = spec.experiment.heterogeneous_rollout.max_model_len or 0
    if CONTEXT not in spec.chosen or spec.executor.playback:
        return []
    if context >= (limit := longest_trainable(spec)):
        return []
    notes, needs = list[Finding](), list[_Need]()
    for name, own in (
        {name: spec.source(name) for name in spec.mix.sources} if spec.mix else {"": spec}
    ).items():
        try:
            needs += [_need(own, data, context, limit) for data in _data_of(own)]
        except (UserError, OSError) as error:
            if not spec.runs and own.task:  # A real run reports it when it loads the tasks.
                notes.append(about_source(_unread_note(error), name))
    need = max(needs, default=_Need(0, 0, ""))
    least = min(limit, max(context, need.least_tokens))
    roomy = min(limit, max([least, *(each.roomy_tokens for each in needs)]))
    if roomy == context:
        return notes
    wanted = next((each for each in dict.fromkeys((roomy, least)) if each == context or fits(each)), 0)
    # A job that lacks memory at any context is reported by its placement.
    if not wanted and fits(context):
        raise UserError(
            f"{need.reason}, so whole answers need a context of {least:,}, which does not fit on this cluster",
            place=spec.document.source,
            key=CONTEXT,
            fix="add GPUs, lower executor.sampling.max_new_tokens, or set a shorter one to cut or skip such prompts",
        )
    if (wanted := wanted or least) == context:
        return notes
    spec.unset(CONTEXT)
    spec.choose({CONTEXT: wanted}, CHOSEN)
    return [
        *notes,
        Finding.note("chosen_context", f"chose {CONTEXT}={wanted}, because {need.reason}", key=CONTEXT),
    ]


def _unread_note(error: Exception) -> Finding:
    text = (
        f"{CONTEXT} assumes prompts of up to {PROMPT_TOKENS:,} tokens, since the data is unreadable: {error}"
    )
    return Finding.note("unread_prompts", text, key=CONTEXT)


def _data_of(spec: Spec) -> Iterator[_Data]:
    """Yield a task's training data, and its evaluation data if it is evaluated. May raise UserError."""
    if spec.environment is None or (path := training_data(spec)) is None:
        return
    settings, turn_tokens = spec.environment.environment, spec.executor.sampling.max_new_tokens or 0
    yield _Data(spec.task, path, turn_tokens)
    evaluation = spec.executor.evaluation
    if evaluation and evaluation.is_on and (held_out := held_out_data(spec, evaluation)):
        task = _evaluation_task(spec, merged(settings, evaluation.environment))
        yield _Data(task, held_out, evaluation.max_new_tokens or turn_tokens)


def _evaluation_task(spec: Spec, settings: Mapping[str, Any]) -> TaskConfig | None:
    is_built_in = settings.get("kind") in TASK_CONFIGS
    return task_config(settings, spec.document, (*EVALUATION, "environment")) if is_built_in else None


def _need(spec: Spec, data: _Data, context: int, limit: int) -> _Need:
    columns, added_tokens = _prompt_parts(data.task)
    prompts = longest_prompts(training_files(data.path), columns, max(0, PROMPT_TOKENS - added_tokens), limit)
    tokens, counted = _most_tokens(spec, prompts)
    limits = task_limits(data.task)
    prompt_tokens = max(PROMPT_TOKENS, ceil((tokens + added_tokens) / _UNIT) * _UNIT)
    turn_tokens = min(data.turn_tokens, limits.max_turn_tokens or data.turn_tokens)
    roomy = min(context, turns_of(spec).roomy_tokens(turn_tokens)) + prompt_tokens - PROMPT_TOKENS
    if limits.max_prompt_tokens:
        roomy = min(roomy, limits.max_prompt_tokens + turn_tokens)
    reason = f"the longest prompt of {data.path.name} has {counted}"
    if prompt_tokens == PROMPT_TOKENS:
        reason = f"a turn on {data.path.name} may have {turn_tokens:,} tokens"
    return _Need(prompt_tokens + turn_tokens, roomy, reason)


def _prompt_parts(task: TaskConfig | None) -> tuple[PromptColumns, int]:
    """Return the columns of a task's prompts, and a bound on the tokens that the task and the template add."""
    match task:
        case R2EGymConfig():
            added = (
                len(f"{task.system_prompt}{task.user_prompt}".encode()) + _TOOLS_TOKENS * task.describe_tools
            )
            return PromptColumns(prompt_columns.R2E_GYM, has_issue_tags=True), _TEMPLATE_TOKENS + added
        case CodeAgentConfig():
            return PromptColumns(prompt_columns.CODE_AGENT, ("starter_code", "tools")), _TEMPLATE_TOKENS
        case DatasetConfig():
            usual, system = prompt_columns.DATASET, task.system_prompt
        case DapoMathConfig():
            usual, system = prompt_columns.DAPO_MATH, task.dialogue.system_prompt
        case Gsm8kConfig() | SearchR1Config():
            usual, system = prompt_columns.QUESTIONS, task.dialogue.system_prompt
        case _:  # The user's code writes the prompts, and a real run checks that they fit.
            return PromptColumns((*prompt_columns.DATASET, *prompt_columns.R2E_GYM)), _TEMPLATE_TOKENS
    named = task.columns
    columns = PromptColumns(
        (named.prompt,) if named.prompt else usual,
        tuple(filter(None, (named.system, named.tools))),
        task.max_prompt_characters if isinstance(task, DapoMathConfig) else 0,
    )
    return columns, _TEMPLATE_TOKENS + len(system.encode())


def _most_tokens(spec: Spec, prompts: LongestPrompts) -> tuple[int, str]:
    """Return the longest prompt's tokens, or its bytes if there is no tokenizer, and a phrase that says which."""
    if not prompts.most_bytes:
        return 0, "few tokens"
    if not find_spec("tokenizers"):
        lacking = "the package tokenizers"
    else:
        name, folder = spec.executor.model_path, spec.document.folder_of(("executor", "model_path"))
        if file := tokenizer_file(name, folder) if name else next(local_tokenizers(spec), None):
            with suppress(UserError):
                tokens = prompts.most_tokens(file)
                return tokens, f"{tokens:,} tokens"
        lacking = "the model's tokenizer.json"
    return prompts.most_bytes, f"{prompts.most_bytes:,} bytes, which count as tokens without {lacking}"

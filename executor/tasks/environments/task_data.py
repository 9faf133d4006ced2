"""Conversion of dataset rows into tasks, with columns found by configured or common names.

User data and synthetic rows follow the same code path. `load_tasks` removes duplicate questions, but keeps a
data file's duplicates for evaluation.
"""

import dataclasses
import re
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, Final

from executor.tasks.datasets.loading import Loaded, collect, load
from executor.tasks.datasets.rows import BadRow, Row
from executor.tasks.environments.base import Message, Task
from libra.config.tasks.parts import ColumnsConfig
from libra.core.errors import Key, UserError
from libra.system.tables.names import find_name, folded
from libra.workloads.formats.trace import SOURCE_COLUMNS

GROUND_TRUTH: Final = "reward_model.ground_truth"
"""The column in which verl's datasets store the reference answer."""
_TEMPLATE_OPTIONS: Final = "chat_template_kwargs"
_KEYS: Final = {"role": "role", "from": "role", "content": "content", "value": "content"}
_ROLES: Final = {role: role for role in ("system", "developer", "user", "assistant", "tool")} | {
    "human": "user",
    "gpt": "assistant",
}
"""The standard chat role for each role name, including ShareGPT's names."""
_CHAT_TEXT: Final = re.compile(r"""\s*\[\s*\{\s*["'](?:role["']\s*:\s*["'](?:system|user)|content["']\s*:)""")


def answer_column(columns: ColumnsConfig, row: Row, usual: Sequence[str]) -> str:
    """Return the configured answer column, or else the first of the `usual` names that the row has, if any."""
    return columns.answer or _first_present(row, usual)


def required_answer_column(columns: ColumnsConfig, row: Row, usual: Sequence[str]) -> str:
    """Return the configured answer column, or else the first of the `usual` names that the row has.

    Raises:
        BadRow: If none is configured or found. The error says which key to set.
    """
    return columns.answer or _required_column(row, usual, "answer")


def read_prompt(columns: ColumnsConfig, row: Row, usual: Sequence[str], *, chat: bool = True) -> Task:
    """Build a task from a row's prompt, leaving its answer empty.

    If the prompt is a chat, the task's `text` is the user's messages joined together.

    Args:
        usual: The column names to try if none is configured.
        chat: Whether the model's chat template is used. If not, rows with tools or tool calls are
            rejected, because only the template can show those to the model.

    Raises:
        BadRow: If the prompt is missing or unusable.
    """
    column = columns.prompt or _required_column(row, usual, "prompt")
    system: tuple[Message, ...] = ()
    if columns.system and row.value(columns.system) not in (None, ""):
        system = (Message("system", row.text(columns.system)),)
    solution = ""
    if messages := _chat_in(row, column):
        user_texts = [message.content for message in messages if message.role == "user"]
        if not user_texts:
            raise BadRow(f"{column} has no user message")
        while messages[-1].role == "assistant":  # A reference solution, which the model must not see.
            solution, messages = solution or messages[-1].content, messages[:-1]
        text, messages = "\n\n".join(user_texts), (*system, *messages)
    else:
        text = row.text(column)
        messages = (*system, Message("user", text)) if system else ()
    tools = _tools_in(row, columns.tools)
    if not chat and (tools or any(message.extra.get("tool_calls") for message in messages)):
        what = f"{columns.tools} describes tools" if tools else f"{column} has tool_calls"
        raise BadRow(f"{what}, which need the chat template, and chat is false")
    _reject_unsupported_content(row, text)
    meta = {name: row.values[name] for name in SOURCE_COLUMNS if name in row.values}
    return Task(0, text, meta=meta, messages=messages, tools=tools, solution=solution, place=row.place)


def _required_column(row: Row, usual: Sequence[str], key: str) -> str:
    column = _first_present(row, usual)
    try:
        row.value(column)
    except BadRow as error:
        fix = (Key(f"workload.environment.columns.{key}"), " names another")
        raise BadRow(UserError(str(error), fix=fix)) from None
    return column


def _first_present(row: Row, names: Sequence[str]) -> str:
    """Return the first of the column names for which the row has a value.

    If none has a value, return a name for the caller's error message, preferably that of an empty column.
    """
    present = (name for name in names if row.has(name))
    return next(present, "") or next((name for name in names if find_name(name, row.values)), names[0])


def _chat_in(row: Row, column: str) -> tuple[Message, ...]:
    """Parse a column as chat messages, or return an empty tuple if it contains ordinary text."""
    value = row.nested(column)
    if isinstance(value, dict):
        value = [value] if _has_role(value) else value.get("messages")
    if isinstance(value, list) and value and isinstance(value[0], str):
        value = [Row({"message": each}).nested("message") for each in value]
    is_text = row.container == "delimited" or isinstance(row.value(column), str)
    if not isinstance(value, list) or (is_text and not any(map(_has_role, value))):
        if isinstance(value, str) and _CHAT_TEXT.match(value):
            raise BadRow(f"{column} begins like a chat in JSON, but is cut off or malformed")
        return ()
    if not value:
        raise BadRow(f"{column} has no user message")
    return tuple(_message(each, f"message {i} of {column}") for i, each in enumerate(value, 1))


def _has_role(value: Any) -> bool:
    return isinstance(value, dict) and any(
        str(Row(value).value(key)).strip().lower() in _ROLES
        for key in ("role", "from")
        if Row(value).has(key)
    )


def _message(value: Any, place: str) -> Message:
    if not isinstance(value, dict):
        raise BadRow(f"{place} is not an object with role and content")
    role, content = value.get("role"), value.get("content")
    if (
        len(value) == 2
        and role in ("system", "user")
        and type(content) is str
        and content.isascii()
        and content.strip()
    ):
        return Message(role, content)  # Fast path, which needs none of the checks below.
    fields = Row({_KEYS.get(folded(key), str(key)): each for key, each in value.items() if each is not None})
    try:
        role = fields.text("role").strip().lower()
        role = _ROLES.get(role, role)
        given = fields.values | {"role": role}
        if fields.has("content") and not isinstance(fields.value("content"), list):
            given["content"] = fields.text("content", may_be_empty=True)
        if calls := fields.has("tool_calls") and _objects(fields, "tool_calls"):
            given["tool_calls"] = list(calls)
        else:
            given.pop("tool_calls", None)
        message = Message.from_dict(given)
        Row({"content": message.content}).text("content", may_be_empty=role != "user")
    except (ValueError, TypeError) as error:
        raise BadRow(f"{place}: {error}") from error
    return message


def _objects(row: Row, column: str) -> tuple[dict[str, Any], ...]:
    """Parse a column as a list of JSON objects. The list and each item may be stored as strings."""
    value = row.nested(column)
    if isinstance(value, str) and value.strip() in ("", "[]", "null"):
        return ()
    items = [Row({"item": each}).nested("item") for each in (value if isinstance(value, list) else [value])]
    if not all(isinstance(each, dict) for each in items):
        raise BadRow(f"{column} is not a list of JSON objects")
    return tuple(items)


def _tools_in(row: Row, column: str | None) -> tuple[dict[str, Any], ...]:
    if column and column != "tools":
        row.value(column)  # A column that the user configured must exist.
    try:
        return _objects(row, column) if column and row.has(column) else ()
    except BadRow as error:
        raise BadRow(f"{error} (set columns.tools to null if it describes no tools)") from error


def _reject_unsupported_content(row: Row, text: str) -> None:
    for kind in ("image", "video", "audio") if "<" in text else ():
        if f"<{kind}>" in text and any(row.has(name) and row.value(name) for name in (kind, f"{kind}s")):
            raise BadRow(f"its prompt has <{kind}> for the column {kind}s, and only text can be trained on")
    if row.has(_TEMPLATE_OPTIONS) and row.nested(_TEMPLATE_OPTIONS) not in ({}, "{}", ""):
        raise BadRow(f"{_TEMPLATE_OPTIONS} cannot be set by a row; move it to executor.{_TEMPLATE_OPTIONS}")


class HasTaskData:
    """A base class for an environment that keeps its dataset in `_data`."""

    _data: Loaded[Task]

    @property
    def tasks(self) -> Sequence[Task]:
        """The deduplicated tasks."""
        return self._data.items

    def tasks_with_repeats(self) -> Sequence[Task]:
        """Return a task for each usable dataset row, including a data file's duplicates, for evaluation.

        Identical rows get the same `Task` object, and rows with the same question get the same `prompt_id`.
        """
        by_prompt = {_dedup_key(task): task for task in self._data.items}
        found: list[Task] = []
        for row in self._data.with_repeats:
            first = by_prompt[_dedup_key(row)]
            task = dataclasses.replace(row, prompt_id=first.prompt_id)
            found.append(first if task == first else task)
        return found or list(self._data.items)


def load_tasks(
    path: str, made_up: Iterable[dict[str, Any]], task_of: Callable[[Row], Task], *, skip_bad_rows: bool
) -> Loaded[Task]:
    """Load and number the tasks from the dataset at `path`, or from the `made_up` rows if `path` is empty.

    The result's `with_repeats` is not numbered, and is empty for `made_up` rows.

    Args:
        task_of: Converts a row to a task. It raises `BadRow` for an unusable row, or `LeftOut` to skip a row.

    Raises:
        UserError: If the dataset cannot be loaded.
    """
    if path:
        data = load(path, task_of, key=_dedup_key, skip_bad_rows=skip_bad_rows)
    else:
        rows = ((f"row {i}", Row(row)) for i, row in enumerate(made_up, 1))
        data = collect("made-up tasks", rows, task_of, key=_dedup_key, skip_bad_rows=skip_bad_rows)
    tasks = tuple(dataclasses.replace(task, prompt_id=i) for i, task in enumerate(data.items))
    return dataclasses.replace(data, items=tasks, with_repeats=data.with_repeats if path else ())


def _dedup_key(task: Task) -> Hashable:
    extras = [message.extra for message in task.messages if message.extra]
    return task.text, task.messages, repr((task.tools, extras)) if task.tools or extras else ""

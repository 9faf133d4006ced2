"""Reads logs that hold text, with one record for each trajectory, from a file or a folder of files."""

import hashlib
import json
import re
from collections import Counter
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Any, Final

from libra.core.errors import UserError
from libra.system.tables.names import find_name, items_of, listed, top_name, value_at
from libra.system.tables.reader import TableFile
from libra.system.tables.streams import SUFFIXES, data_suffix
from libra.system.tables.table import Table
from libra.workloads.formats import _agent_logs, _completions
from libra.workloads.formats._completions import COMPLETIONS, stored_messages
from libra.workloads.formats._rollout_table import has_column
from libra.workloads.formats.messages import (
    USER_REPLY,
    BadMessage,
    Message,
    Turn,
    has_usage,
    is_message,
    parse_messages,
    text_of,
    turns_of,
    unknown_roles,
)
from libra.workloads.formats.tokens import TokenCounter
from libra.workloads.formats.trace import (
    MAPPING_HINT,
    TOKEN_COLUMNS,
    ReadOptions,
    Trace,
    check_mapping,
    counted,
)

MESSAGES: Final = "message log"
VERL: Final = "verl dump"

_FIELDS: Final = {
    "messages": ("messages", "traj", "history", "conversations", "conversation", "trajectory"),
    "input": ("input",),
    "output": ("output",),
    "trajectory_id": ("trajectory_id", "id", "request_id"),
    "prompt_id": ("prompt_id", "task_id", "instance_id", "task_index", "group_id"),
    "reward": ("reward", "score", "resolved", "target"),
}
"""For each key of the column mapping, the names that are tried without it."""

_ALSO_READ: Final = ("trial", "step", "system", "tools", *_agent_logs.READ_KEYS)
_REWRITERS: Final = {
    _agent_logs.ATIF: _agent_logs.from_atif,
    _agent_logs.RESPONSES: _agent_logs.from_responses,
}


@dataclass(frozen=True)
class _Record:
    """place: for messages. label: the id of a trajectory that has none. messages: if not the value's own."""

    place: str
    label: str
    value: Any
    messages: list[Any] | None = None


def log_files(path: Path) -> list[Path]:
    """Return the file itself, or a folder's logs in natural order.

    Those are SWE-agent's `.traj` files or Harbor's `trajectory.json` at any depth, or else its data files, with the
    subagents' logs that Claude Code keeps below them.
    """
    if not path.is_dir():
        return [path]
    files = [*path.rglob("*.traj"), *path.rglob("*.traj.json")]
    files = files or [*path.glob("*/**/trajectory.json"), *path.glob("trajectory.json")]
    if not files:
        files = [file for file in path.iterdir() if data_suffix(file) in SUFFIXES]
        files += path.glob("*/subagents/*.jsonl")
    return sorted(
        (file for file in files if file.is_file() and not file.name.startswith(".")),
        key=lambda file: (re.sub(r"\d+", lambda digits: digits[0].zfill(20), str(file)), str(file)),
    )


def log_format(file: TableFile, options: ReadOptions) -> str | None:
    """Return the name of the file's format if it is a log of texts."""
    if "messages" in options.columns:
        return MESSAGES
    is_mapped = any(options.columns.get(name, name) != name for name in ("input", "output"))
    if not (is_mapped or message_list(file.first, options)) and (
        form := _agent_logs.agent_format(file.first)
    ):
        return form
    if "input" in options.columns or "output" in options.columns:
        return COMPLETIONS if _has_replies(file.first, options) else VERL
    if message_list(file.first, options) or is_message(file.first):
        return MESSAGES
    found = {name for name in ("input", "output", "score", "step") if find_name(name, file.names)}
    if _has_replies(file.first, options):
        return COMPLETIONS
    if {"input", "output"} < found:
        return VERL
    has_lengths = all(has_column(name, file.names) for name in TOKEN_COLUMNS)
    prompt, *replies = (value_at(file.first, name) for name in ("prompt", "completion", "response"))
    has_texts = bool(items_of(prompt)) or (isinstance(prompt, str) and not prompt.strip().isdecimal())
    is_answered = any(isinstance(each, str | list) for each in replies)
    return COMPLETIONS if has_texts and is_answered and not has_lengths else None


def _has_replies(record: Any, options: ReadOptions) -> bool:
    """Whether the record's completion is a list of messages."""
    names = [options.columns["output"]] if "output" in options.columns else _completions.FIELDS["output"]
    with suppress(BadMessage):
        return any(stored_messages(value_at(record, name)) for name in names)
    return True  # Reading it names the line.


def read_logs(path: Path, form: str, options: ReadOptions) -> Trace:
    """Read the first `limit` trajectories as a turn table. Raises UserError."""
    unread = ("messages",) if form in (VERL, COMPLETIONS) else ("input", "output")
    if form == _agent_logs.RESPONSES:  # Its input and output are found without a mapping.
        options = replace(options, columns={k: v for k, v in options.columns.items() if k not in unread})
    check_mapping(options.columns, [name for name in _FIELDS if name not in unread], f"a {form}")
    rows = _Rows(options, _FIELDS | _completions.FIELDS if form == COMPLETIONS else _FIELDS)
    with closing(_records(log_files(path), form, options)) as records:
        for record in records:
            try:
                rows.add(record, form)
            except BadMessage as error:
                raise UserError(
                    f"{record.place}: {error}", fix=("correct it, or set ", MAPPING_HINT)
                ) from None
            if len(rows.names) == options.limit:
                break
    if not rows.names:
        raise UserError(f"{path}: no conversation has an assistant message; use logs that hold the replies")
    for ours in options.columns.keys() - rows.found:
        raise UserError(
            f"no record of {path} has {options.columns[ours]}; correct it", key=f"workload.columns.{ours}"
        )
    table = rows.table(path)
    return Trace(form, "turns", table, tuple(rows.notes()), groups_by_step=form == COMPLETIONS)


def _records(files: Sequence[Path], form: str, options: ReadOptions) -> Generator[_Record]:
    seen: set[str] = set()
    for path in files:
        file = TableFile(path)
        stem = re.sub(r"(\.traj)?(\.\w+)?(\.gz)?$", "", path.name, count=1)
        with closing(file.values()) as values:
            if form == _agent_logs.CLAUDE_CODE:
                for name, messages in _agent_logs.claude_sessions(
                    (value for _, value in values), seen
                ).items():
                    yield _Record(str(path), name or stem, {"messages": messages})
                continue
            if is_message(file.first):
                yield from _joined([value for _, value in values], str(path), stem, options)
                continue
            rows = ((number, value, None) for number, value in values)
            if form == MESSAGES and _repeats_history(file.first, options):
                listed_rows = ((number, value, message_list(value, options)) for number, value in values)
                rows = _agent_logs.joined_sessions(listed_rows)
            for number, value, messages in rows:
                label = stem if ".traj" in path.suffixes else f"{stem}:{number}"
                yield _Record(f"{path}, {file.unit} {number}", label, value, messages)


def _repeats_history(record: Any, options: ReadOptions) -> bool:
    """Whether the file may have a row for each request, and not for each conversation."""
    return bool(
        _agent_logs.session_of(record) or _agent_logs.reply_of(record, message_list(record, options) or [])
    )


def _joined(messages: Sequence[Any], place: str, label: str, options: ReadOptions) -> Generator[_Record]:
    """Join a file's single messages into conversations by their id. Without ids the file is one conversation."""
    mapped = options.columns.get("trajectory_id")
    keys = [mapped] if mapped else ["trajectory_id", "conversation_id", "session_id"]
    conversations: dict[str, list[Any]] = {}
    for message in messages:
        name = next((text for key in keys if (text := text_of(value_at(message, key)))), label)
        conversations.setdefault(name, []).append(message)
    for name, members in conversations.items():
        last: dict[str, Any] = members[-1] if is_message(members[-1]) else {}
        yield _Record(place, name, last | {"trajectory_id": name, "messages": members})


def message_list(record: Any, options: ReadOptions) -> list[Any] | None:
    """Return the record's messages, which may be stored as JSON text."""
    names = [options.columns["messages"]] if "messages" in options.columns else _FIELDS["messages"]
    values = [record, *(value_at(record, name) for name in names)]
    for value in values:
        with suppress(BadMessage):  # The caller says that the record has no messages.
            if messages := stored_messages(value):
                return messages
    return [] if [] in values else None


class _Rows:
    """Collects the turns of records. fields: for each key of the column mapping, the names to try."""

    def __init__(self, options: ReadOptions, fields: Mapping[str, Sequence[str]] = _FIELDS) -> None:
        self._fields = fields
        self._steps: list[str] = []  # of each turn of a completion
        self.names: dict[str, None] = {}
        self.found = {"messages"}
        self._options = options
        self._counter = TokenCounter(options.tokenizer)
        self._rows: list[tuple[Any, ...]] = []
        self._uses = Counter[str]()
        self._keys: dict[str, None] = {}
        self._unknown_roles: set[str] = set()
        self._num_recorded = self._num_empty = self._num_joined = 0

    def add(self, record: _Record, form: str) -> None:
        """Add a record's turns. Raises BadMessage."""
        value = record.value
        if form in _REWRITERS:
            if _agent_logs.agent_format(value) != form:
                raise BadMessage(f"is not a record of the {form} (it has {_keys(value)})")
            value = _REWRITERS[form](value)
        is_pair = form in (VERL, COMPLETIONS)
        messages = self._rollout(value, form) if is_pair else self._conversation(value, record.messages)
        self._num_joined += any(message.output_tokens is not None for message in messages)
        is_recorded = self._options.tokenizer is None and has_usage(messages)
        turns = _with_execution_times(turns_of(messages, None if is_recorded else self._counter), value)
        if form == COMPLETIONS and (exact := _completions.turns_of_tokens(value, turns)) is not None:
            turns, is_recorded = exact, True
        if not turns:
            self._num_empty += 1
            return
        self._num_recorded += is_recorded
        if isinstance(value, dict) and not is_message(value):
            self._keys.update(dict.fromkeys(_names(value)))
        task = text_of(self._field(value, "prompt_id"))
        trial = text_of(value_at(value, "trial"))
        name = text_of(self._field(value, "trajectory_id")) or "_".join(filter(None, (task, task and trial)))
        name = name or (_agent_logs.session_of(value) if record.messages and not task else "")
        name = self._unique(name.strip() or record.label)
        if is_pair and not task:  # the samples of a prompt in one step are a group
            task = hashlib.sha256(ascii((value_at(value, "step"), messages[0].text)).encode()).hexdigest()
        if form == COMPLETIONS:
            self._steps += [text_of(value_at(value, "step"))] * len(turns)
        reward = self._reward(value)
        self._rows += [(name, number, task or None, reward, *turn) for number, turn in enumerate(turns)]

    def table(self, path: Path) -> Table:
        """Return the turn table."""
        names = ("trajectory_id", "turn", "prompt_id", "reward", *Turn._fields)
        columns = zip(names, map(list, zip(*self._rows, strict=True)), strict=True)
        known = {name: values for name, values in columns if any(value is not None for value in values)}
        known |= {"step": self._steps} if any(self._steps) else {}
        return Table(path, known, range(1, len(self._rows) + 1), "turn")

    def notes(self) -> list[str]:
        """Say how tokens were counted, and what was left out."""
        notes = [self._counter.note] if self._num_recorded < len(self.names) else []
        notes += counted(self._num_recorded, "trajectories have the token counts of their recorded usage")
        notes += counted(self._num_empty, "conversations without an assistant message are left out")
        notes += counted(
            self._num_joined,
            "sessions have a row for each request: output_length gives a turn's tokens, and the time between two "
            "requests is the wait for the reply",
        )
        notes += self._call_notes()
        paths = [*chain.from_iterable(self._fields.values()), *_ALSO_READ, *self._options.columns.values()]
        paths += _completions.READ_KEYS if self._steps else ()
        paths += ["output_length", "timestamp", "delay"] if self._num_joined else []
        read = {top_name(path, self._keys) for path in paths}
        if ignored := [key for key in self._keys if key not in read]:
            notes.append(f"columns ignored: {listed(ignored)}")
        if self._unknown_roles:
            notes.append(
                f"messages of unknown roles count as tool replies: {listed(sorted(self._unknown_roles))}"
            )
        return notes + counted(len(self.names) - len(self._uses), "repeated ids get a suffix, such as #2")

    def _call_notes(self) -> list[str]:
        """Routers go by tools and their outcomes, so say when the log seems to have none."""
        turns = (Turn(*row[4:]) for row in self._rows)
        calls = [turn for turn in turns if turn.tool_name not in ("", USER_REPLY)]
        if not calls:
            return [
                "no tool call was recognised; if the log has some, add tool_calls to its assistant messages"
            ]
        notes = counted(
            sum(turn.tool_name == "tool" for turn in calls), "calls name no tool, and are called tool"
        )
        if all(turn.tool_ok for turn in calls):
            notes.append(
                f"no failure was recognised in {len(calls)} tool calls; if some failed, add is_error to their replies"
            )
        return notes

    def _field(self, record: Any, ours: str) -> Any:
        names = [self._options.columns[ours]] if ours in self._options.columns else self._fields[ours]
        for name in names:
            value = value_at(record, name)
            if value is not None and not (name == "target" and not isinstance(value, bool)):
                self.found.add(ours)
                return value
        return None

    def _reward(self, record: Any) -> float | None:
        value = self._field(record, "reward")
        if value is None:
            return None
        try:
            return float({"true": "1", "false": "0"}.get(str(value).lower(), str(value)))
        except ValueError:
            raise BadMessage(f"the reward {str(value)[:40]!r} is not a number") from None

    def _conversation(self, record: Any, joined: list[Any] | None) -> list[Message]:
        values = joined or message_list(record, self._options)
        if values is None:
            raise BadMessage(f"has no list of messages (it has {_keys(record)})")
        self._unknown_roles |= unknown_roles(values)
        preamble = [value_at(record, "system"), value_at(record, "tools")]
        text = "".join(
            json.dumps(each, default=str) if items_of(each) else text_of(each or "") for each in preamble
        )
        return [Message("user", text), *parse_messages(values)]

    def _rollout(self, record: Any, form: str) -> list[Message]:
        prompt, response = self._field(record, "input"), self._field(record, "output")
        names = [self._options.columns.get(name, self._fields[name][0]) for name in ("input", "output")]
        outputs = names[1:] if "output" in self._options.columns else self._fields["output"]
        is_empty_cell = isinstance(record, dict) and any(find_name(name, _names(record)) for name in outputs)
        if prompt is None or (response is None and not is_empty_cell):
            raise BadMessage(f"has no {names[prompt is not None]} (it has {_keys(record)})")
        if isinstance(prompt, int | float):
            raise BadMessage(f"{names[0]} is a number, not text")
        if form == VERL:
            return _completions.conversation(prompt, response)
        self._unknown_roles |= unknown_roles(stored_messages(response) or [])
        return _completions.conversation(prompt, response or [], _completions.tools_text(record))

    def _unique(self, name: str) -> str:
        unique = name
        self._uses[name] += 1
        number = self._uses[name] - 1
        while unique in self.names:
            number += 1
            unique = f"{name}#{number}"
        self.names[unique] = None
        return unique


def _names(record: Any) -> list[str]:
    return list(record)


def _keys(record: Any) -> str:
    return listed(_names(record)) if isinstance(record, dict) else "no keys"


def _with_execution_times(turns: list[Turn], record: Any) -> list[Turn]:
    """Take tool latencies from the steps of a SWE-agent trajectory, if it has one for each turn."""
    times = [value_at(step, "execution_time") for step in items_of(value_at(record, "trajectory"))]
    if len(times) != len(turns):
        return turns
    return [
        turn._replace(tool_latency_s=float(time_s)) if isinstance(time_s, int | float) else turn
        for turn, time_s in zip(turns, times, strict=True)
    ]

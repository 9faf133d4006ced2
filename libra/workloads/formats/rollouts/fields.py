"""Parsing of log records whose fields are found by conventional names or the user's column mapping."""

import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from libra.core.findings import Finding
from libra.system.tables.names import find_name, items_of, listed, value_at
from libra.workloads.formats import agent_logs
from libra.workloads.formats.messages import (
    BadMessage,
    Message,
    Turn,
    decoded,
    has_usage,
    parse_messages,
    text_of,
    turns_of,
    unknown_roles,
)
from libra.workloads.formats.rollouts import slime
from libra.workloads.formats.rollouts.record import Rollout, identity_of
from libra.workloads.formats.rollouts.text import TOOL_KEYS, Texts, stored_messages, tools_text
from libra.workloads.formats.trace import ReadOptions

MESSAGES: Final = "message log"
VERL: Final = "verl dump"
COMPLETIONS: Final = "log of prompts and completions"

FIELDS: Final[Mapping[str, Sequence[str]]] = {
    "messages": ("messages", "traj", "history", "conversations", "conversation", "trajectory"),
    "input": ("input",),
    "output": ("output",),
    "trajectory_id": ("trajectory_id", "id", "request_id"),
    "prompt_id": ("prompt_id", "task_id", "instance_id", "task_index", "group_id"),
    "reward": ("reward", "score", "resolved", "target"),
    "step": ("step", "global_step", "train_step"),
    "data_source": ("data_source", "env_name", "env.name", "agent_ref.name"),
}
"""For each key of the column mapping, the field names to try if the user has not mapped it."""
COMPLETION_FIELDS: Final[Mapping[str, Sequence[str]]] = {
    **FIELDS,
    "input": ("prompt", "input"),
    "output": ("completion", "response", "output"),
    "prompt_id": ("prompt_id", "example_id", "task_id", "instance_id"),
    "reward": ("reward.score", "reward.reward", "reward", "score"),
}
_GROUPS: Final = ("group_index", "uid", "group_id")
"""The field names for group ids. Unlike a prompt id, a group id changes every epoch."""
_VERL_KEY: Final = re.compile(r"(.+)_\d+_(\d+)")
"""Matches a `uid` of verl's V1 trainer, which consists of the group, sample index and part index."""
_ALSO_READ: Final = ("trial", "system", "tools", *agent_logs.READ_KEYS)

_MIN_RECORDED_RATIO: Final = 0.75
"""The lowest plausible ratio of recorded to estimated tokens. A lower ratio exceeds the estimation error, so
the recorded count may cover only the last call.
"""


def message_list(record: Any, options: ReadOptions) -> list[Any] | None:
    """Return the record's list of messages, decoding JSON text if needed, or None if there is no list."""
    names = [options.columns["messages"]] if "messages" in options.columns else FIELDS["messages"]
    values = [record, *(value_at(record, name) for name in names)]
    for value in values:
        with suppress(BadMessage):  # The caller reports that the record has no messages.
            if messages := stored_messages(value):
                return messages
    return [] if [] in values else None


class FieldReader:
    """A parser of log records that finds fields by conventional names or the user's column mapping.

    Attributes:
        found: Libra's names of the fields seen in at least one record.
    """

    def __init__(self, form: str, options: ReadOptions, texts: Texts) -> None:
        self._form, self._options, self._texts = form, options, texts
        self._fields = COMPLETION_FIELDS if form == COMPLETIONS else FIELDS
        self._reward_keys: dict[str, None] = {}
        self.found = {"messages"}
        self.unknown_roles: set[str] = set()
        self.num_joined = 0

    def rewritten(self, record: Any) -> Any:
        """Convert an ATIF or Responses API agent log record to chat messages. Other formats pass through.

        Raises:
            BadMessage: If the record does not match the log's format.
        """
        if self._form not in (agent_logs.ATIF, agent_logs.RESPONSES):
            return record
        if agent_logs.agent_format(record) != self._form:
            raise BadMessage(f"is not a record of the {self._form} (it has {keys_of(record)})")
        if self._form == agent_logs.ATIF:
            return agent_logs.from_atif(record)
        return agent_logs.from_responses(record)

    def read(self, record: Any, joined: list[Any] | None) -> Rollout:
        """Parse a log record into a rollout.

        Args:
            joined: The rollout's messages, if they were merged from several rows.

        Raises:
            BadMessage: If the record is malformed.
        """
        is_pair = self._form in (VERL, COMPLETIONS)
        messages = self._pair(record) if is_pair else self._conversation(record, joined)
        self.num_joined += any(message.output_tokens is not None for message in messages)
        is_counted = self._options.tokenizer is None and has_usage(messages)
        turns = turns_of(messages, None if is_counted else self._texts.counter)
        rollout = Rollout(_with_execution_times(turns, record), is_counted)
        if self._form == COMPLETIONS and (counted := slime.counted_turns(record, turns)) is not None:
            rollout = Rollout(counted, is_counted=True)
        # A tokenizer cannot see hidden reasoning tokens, so even a single response is scaled to its recorded
        # usage.
        is_response = self._form == agent_logs.RESPONSES
        if not rollout.is_counted and len(turns) > (0 if is_response else 1):
            _follow_summed_usage(rollout, record, is_exact=self._texts.counter.is_exact)
        rollout.prompt = text_of(self.field(record, "prompt_id"))
        rollout.name = self._name(record, rollout.prompt, is_session=joined is not None)
        # In a per-request log, `step` counts agent steps rather than train steps.
        if joined is None or "step" in self._options.columns:
            rollout.step = text_of(self.field(record, "step"))
        rollout.reward = self.field(record, "reward")
        if is_pair:
            self._add_group(rollout, record)
        if rollout.reward is None and is_pair and "reward" not in self._options.columns:
            rollout.reward = self._trl_reward(record)
        if not rollout.prompt and (is_pair or rollout.step):
            rollout.prompt = identity_of(_initial_prompt_text(messages))
        return rollout

    def field(self, record: Any, ours: str) -> Any:
        """Return the record's value for the field that Libra calls `ours`, or None if it is missing."""
        names = [self._options.columns[ours]] if ours in self._options.columns else self._fields[ours]
        for name in names:
            value = value_at(record, name)
            if value is not None and not (name == "target" and not isinstance(value, bool)):
                self.found.add(ours)
                return value
        return None

    def read_keys(self) -> list[str]:
        """Return the record keys and key paths that this reader looks up."""
        paths = [name for names in self._fields.values() for name in names]
        paths += [*_ALSO_READ, *self._reward_keys]
        paths += _GROUPS if self._form in (VERL, COMPLETIONS) else ()
        paths += [*TOOL_KEYS, *slime.KEYS] if self._form == COMPLETIONS else []
        return paths + (["output_length", "timestamp", "delay"] if self.num_joined else [])

    def reward_notes(self) -> list[Finding]:
        """Return a note on which columns of a TRL log were used as the reward, if any."""
        if len(self._reward_keys) < 2:
            return [
                Finding.detail("reward_column", f"{key} is read as the reward") for key in self._reward_keys
            ]
        text = f"the reward is the sum of {listed(self._reward_keys)}"
        return [Finding.note("reward_column", text, "to take one, set workload.columns.reward")]

    def _name(self, record: Any, task: str, *, is_session: bool) -> str:
        trial = text_of(value_at(record, "trial"))
        name = text_of(self.field(record, "trajectory_id")) or "_".join(filter(None, (task, task and trial)))
        return (name or (agent_logs.session_of(record) if is_session else "")).strip()

    def _add_group(self, rollout: Rollout, record: Any) -> None:
        if "prompt_id" in self._options.columns:  # The user's mapping already defines the groups.
            return
        rollout.group = next((text for key in _GROUPS if (text := text_of(value_at(record, key)))), "")
        if self._form == VERL and (key := _VERL_KEY.fullmatch(rollout.group)):
            rollout.group, rollout.continues = key[1], key[2] != "0"
            if re.fullmatch("pad[0-9a-f]{32}", key[1]):  # verl pads batches with these rows.
                rollout.turns, rollout.is_padding = [], True

    def _trl_reward(self, record: Any) -> float | None:
        """Return the sum of a TRL record's reward columns, or None.

        TRL writes one column per reward function, between `completion` and `advantage`.
        """
        names = names_of(record)
        first, last = (find_name(name, names) for name in ("completion", "advantage"))
        if first is None or last is None:
            return None
        scores: list[float] = []
        for name in names[names.index(first) + 1 : names.index(last)]:
            with suppress(TypeError, ValueError):
                scores.append(float(record[name]))
                self._reward_keys[name] = None
        scored = [each for each in scores if not math.isnan(each)]  # A reward function may skip a sample.
        return sum(scored) if scored else None

    def _conversation(self, record: Any, joined: list[Any] | None) -> list[Message]:
        values = joined or message_list(record, self._options)
        if values is None:
            raise BadMessage(f"has no list of messages (it has {keys_of(record)})")
        self.unknown_roles |= unknown_roles(values)
        preamble = [value_at(record, "system"), value_at(record, "tools")]
        text = "".join(
            json.dumps(each, default=str) if items_of(each) else text_of(each or "") for each in preamble
        )
        return [Message("user", text), *parse_messages(values)]

    def _pair(self, record: Any) -> list[Message]:
        prompt, response = self.field(record, "input"), self.field(record, "output")
        names = [self._options.columns.get(name, self._fields[name][0]) for name in ("input", "output")]
        outputs = names[1:] if "output" in self._options.columns else self._fields["output"]
        is_empty_cell = any(find_name(name, names_of(record)) for name in outputs)
        if prompt is None or (response is None and not is_empty_cell):
            raise BadMessage(f"has no {names[prompt is not None]} (it has {keys_of(record)})")
        if isinstance(prompt, int | float):
            raise BadMessage(f"{names[0]} is a number, not text")
        if self._form == VERL:
            return self._texts.messages(prompt, response)
        self.unknown_roles |= unknown_roles(stored_messages(response) or [])
        if not response:
            # An empty response is an immediate end-of-text token, unless it is an empty message list.
            response = "" if self._options.tidy and response != [] else list[Any]()
        return self._texts.messages(prompt, response, tools_text(record))


def names_of(record: Any) -> list[str]:
    """Return a record's string keys, or an empty list if it is not a mapping."""
    keys: Iterable[Any] = record if hasattr(record, "keys") else ()
    return [key for key in keys if isinstance(key, str)]


def keys_of(record: Any) -> str:
    """Format a record's keys for an error message."""
    return listed(names_of(record)) if isinstance(record, dict) else "no keys"


def _initial_prompt_text(messages: Sequence[Message]) -> str:
    first = next((at for at, message in enumerate(messages) if message.role == "assistant"), len(messages))
    return "".join(message.text for message in messages[:first])


def _with_execution_times(turns: list[Turn], record: Any) -> list[Turn]:
    """Copy tool latencies from a SWE-agent trajectory's steps, if there is exactly one step per turn."""
    times = [value_at(step, "execution_time") for step in items_of(value_at(record, "trajectory"))]
    if len(times) != len(turns):
        return turns
    return [
        turn._replace(tool_latency_s=float(time_s)) if isinstance(time_s, int | float) else turn
        for turn, time_s in zip(turns, times, strict=True)
    ]


def _follow_summed_usage(rollout: Rollout, record: Any, *, is_exact: bool) -> None:
    """Scale the turns' output token counts so that they sum to the total logged in the record's `usage`.

    That total includes hidden reasoning tokens. A total that is too low for the logged text is ignored.

    Args:
        is_exact: Whether a tokenizer counted the text, in which case a true total cannot be lower.
            Otherwise the total may be somewhat below the estimate.
    """
    recorded, counted = _recorded_tokens(record), sum(turn.output_tokens for turn in rollout.turns)
    if not recorded:
        return
    if recorded < (counted if is_exact else _MIN_RECORDED_RATIO * counted):
        text = (
            "rollouts have more text than their recorded usage, which may be one call's, and keep the text's"
        )
        rollout.remarks += (Finding.detail("ignored_usage", text),)
        return
    before = given = 0  # Cumulative output tokens, before and after scaling.
    for index, turn in enumerate(rollout.turns):
        prompt_tokens = max(1, turn.prompt_tokens + given - before)
        before += turn.output_tokens
        output_tokens = max(1, round(recorded * before / counted) - given)
        given += output_tokens
        rollout.turns[index] = turn._replace(prompt_tokens=prompt_tokens, output_tokens=output_tokens)
    text = "rollouts have the output tokens of their recorded usage, divided among their turns by the text"
    rollout.remarks += (Finding.detail("divided_usage", text),)


def _recorded_tokens(record: Any) -> int:
    for owner in (decoded(value_at(record, "response")), record):
        usage = decoded(value_at(owner, "usage"))
        count = value_at(usage, "output_tokens") or value_at(usage, "completion_tokens")
        if type(count) is int and count > 0:
            return count
    return 0

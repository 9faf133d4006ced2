"""Collection of a log's rollouts into a trace, with notes on what was assumed or omitted.

Episodes are reassembled from logs with one row per LLM call, such as AReaL's default export. A call continues an
earlier call if its prompt repeats the earlier prompt followed by the earlier completion (for AReaL, by anything).
"""

import math
import re
from collections import Counter, deque
from contextlib import suppress
from dataclasses import dataclass, replace
from math import isfinite
from pathlib import Path
from typing import Any, Final

from libra.core.errors import UserError
from libra.core.findings import Finding, counted
from libra.system.tables.names import find_name, listed, top_name, value_at
from libra.workloads.formats.bad_records import MISSING_WORDS, Faults
from libra.workloads.formats.messages import USER_REPLY, BadMessage, is_message, text_of
from libra.workloads.formats.rollouts import areal, prime_rl
from libra.workloads.formats.rollouts.dumps import DUMPS, FROM_NAMES
from libra.workloads.formats.rollouts.fields import COMPLETION_FIELDS, FIELDS, FieldReader, keys_of, names_of
from libra.workloads.formats.rollouts.record import (
    Rollout,
    date_groups_by_their_end,
    group_numbers,
    turn_table,
)
from libra.workloads.formats.rollouts.text import Speakers, Texts
from libra.workloads.formats.tokens import TokenCounter
from libra.workloads.formats.trace import AS_WRITTEN, IGNORED_COLUMNS, MAPPING_HINT, ReadOptions, Trace

SPEAKERS: Final[tuple[Speakers, ...]] = ("output", "generated", "dialogue")

_OPEN_EPISODES: Final = 256
_HEADER_CHARS: Final = 32
"""The number of trailing prompt characters ignored in comparisons, because a chat template may render the
assistant header differently in later prompts.
"""
_ENDING_CHARS: Final = 48
_MIN_ENDING_CHARS: Final = 12
_MIN_GROWTH_TOKENS: Final = 4
"""The minimum growth in prompt tokens between an episode's calls, which chat template markers alone provide."""
_END_MARKS: Final = re.compile(r"(?:\s*<[|\uff5c][^<>]{1,30}[|\uff5c]>)*\s*\Z")


@dataclass(frozen=True)
class Record:
    """One raw log record and its location.

    Attributes:
        place: The location to show in error messages.
        label: The fallback trajectory id.
        messages: The messages to use instead of those in `value`, if any.
        step: The train step parsed from the file's path.
    """

    place: str
    label: str
    value: Any
    messages: list[Any] | None = None
    step: str = ""


class Collector:
    """Parses the records of a log in the format `form` and accumulates their rollouts into a trace.

    Raises:
        UserError: If the log or column mapping is invalid.
    """

    def __init__(self, form: str, options: ReadOptions) -> None:
        speakers: list[Speakers] = [key for key in SPEAKERS if key in options.columns]
        if len(speakers) > 1:
            raise UserError(f"has both {' and '.join(speakers)}; keep one", key="workload.columns")
        self._mapping = {"output" if key in SPEAKERS else key: name for key, name in options.columns.items()}
        self._speakers: Speakers = speakers[0] if speakers else "output"
        self._form, self._dump = form, DUMPS.get(form)
        self._texts = Texts(TokenCounter(options.tokenizer, by_kind=options.tidy), self._speakers)
        self._fields = FieldReader(form, replace(options, columns=self._mapping), self._texts)
        self._bad_times = BadTimes()
        self._keys: dict[str, None] = {}
        self._num_empty, self._num_padding, self._has_named_steps = 0, 0, False
        self._episodes = Episodes(are_in_a_row=form == areal.NAME) if options.tidy else None
        self._attempts = areal.Attempts() if options.tidy and form == areal.NAME else None
        self._bad_rewards, self._unclear = Faults(), Faults()
        self.unread = Faults()
        self.rollouts: list[Rollout] = []

    def add(self, record: Record) -> None:
        """Parse a log record and add its rollout, or count the record as unreadable or empty."""
        self._texts.unclear, self._texts.last = "", None
        try:
            value = self._fields.rewritten(record.value)
            rollout = self._read(value, record.messages)
        except BadMessage as error:
            self.unread.add(UserError(f"{record.place}: {error}", fix=("correct it, or set ", MAPPING_HINT)))
            return
        if not rollout.turns:
            self._num_padding += rollout.is_padding
            self._num_empty += not rollout.is_padding
            return
        if not is_message(value):
            self._keys.update(dict.fromkeys(names_of(value)))
        if self._texts.unclear and not rollout.is_counted:
            self._unclear.add(self._ambiguous_speaker_error(record))
        rollout.name = rollout.name or record.label
        if record.step and not rollout.step:
            rollout.step, self._has_named_steps = record.step, True
        rollout.reward = self._reward(rollout.reward, record.place)
        rollout.source = text_of(self._fields.field(value, "data_source")).strip()
        if self._form == prime_rl.NAME:
            prime_rl.add_times(rollout, value)
        self._bad_times.take_out(rollout, record.place)
        if self._attempts is not None:
            rollout.group = self._attempts.group_of(value, rollout.group)
        if rollout.continues and self.rollouts and self.rollouts[-1].group == rollout.group:
            self.rollouts[-1].turns += rollout.turns
        elif not self._join_to_episode(rollout):
            self.rollouts.append(rollout)

    def _join_to_episode(self, rollout: Rollout) -> bool:
        texts = self._texts.last
        return self._episodes is not None and texts is not None and self._episodes.join(rollout, *texts)

    def trace(self, path: Path) -> Trace:
        """Return the collected rollouts as a trace with one row per turn."""
        num_records = len(self.rollouts) + self.unread.count
        warnings = self.unread.excused(num_records, "bad_records", "records cannot be read, and are left out")
        warnings += self._unclear.excused(
            num_records, "unclear_speaker", "rollouts may hold an environment's text, read as generated"
        )
        warnings += self._bad_rewards.excused(
            num_records, "bad_rewards", "rewards are not numbers, and count as missing"
        )
        if not self.rollouts:
            raise UserError(
                f"{path}: no conversation has an assistant message; use logs that hold the replies"
            )
        self._require_mapped(path)
        has_batches = self._dump is None or self._dump.HAS_BATCHES
        if not has_batches:
            date_groups_by_their_end(self.rollouts)
        # If only some rollouts had a step, it would merely split their groups.
        if not all(each.step for each in self.rollouts):
            warnings += counted(
                sum(bool(each.step) for each in self.rollouts),
                Finding.warning("partial_steps", "steps are ignored, as others lack one"),
            )
            for rollout in self.rollouts:
                rollout.step = ""
        return Trace(
            self._form,
            "turns",
            turn_table(path, self.rollouts),
            (*self._assumption_warnings(), *warnings, *self._bad_times.warnings(), *self._notes()),
            groups_by_step=True,
            groups=group_numbers(self.rollouts),
            has_batches=has_batches,
        )

    def _read(self, value: Any, joined: list[Any] | None) -> Rollout:
        if self._dump is None:
            return self._fields.read(value, joined)
        if missing := [key for key in self._dump.KEYS if find_name(key, names_of(value)) is None]:
            raise BadMessage(f"has no {missing[0]} (it has {keys_of(value)})")
        rollout = self._dump.read(value, self._texts)
        mapped = {key: self._fields.field(value, key) for key in self._mapping}
        rollout.name = text_of(mapped.get("trajectory_id", rollout.name))
        rollout.prompt = text_of(mapped.get("prompt_id", rollout.prompt))
        rollout.step = text_of(mapped.get("step", rollout.step))
        rollout.reward = mapped.get("reward", rollout.reward)
        return rollout

    def _reward(self, value: Any, place: str) -> float | None:
        text = str(value).strip().lower()
        if text in MISSING_WORDS:
            return None
        with suppress(ValueError):
            if math.isfinite(reward := float({"true": "1", "false": "0"}.get(text, text))):
                return reward
        problem = f"{place}: the reward {str(value)[:40]!r} is not a number"
        self._bad_rewards.add(UserError(problem, fix=("correct it, or set ", MAPPING_HINT)))
        return None

    def _ambiguous_speaker_error(self, record: Record) -> UserError:
        usual = [*COMPLETION_FIELDS["output"], "output_response"]
        names = [self._mapping["output"]] if "output" in self._mapping else usual
        name = next((each for each in names if value_at(record.value, each) is not None), names[0])
        text = self._texts.unclear.strip()[:40]
        return UserError(
            f"{record.place}: {text!r} may be the model's own text or an environment's reply",
            fix=("set ", MAPPING_HINT, f" to {{generated: {name}}} or to {{dialogue: {name}}}"),
        )

    def _require_mapped(self, path: Path) -> None:
        for ours in self._mapping.keys() - self._fields.found:
            key = self._speakers if ours == "output" else ours
            raise UserError(
                f"no record of {path} has {self._mapping[ours]}; correct it", key=f"workload.columns.{key}"
            )

    def _assumption_warnings(self) -> list[Finding]:
        counter, rollouts = self._texts.counter, self.rollouts
        is_estimated = not counter.is_exact and not all(each.is_counted for each in rollouts)
        guesses = [counter.finding] if is_estimated else []
        guesses += counted(
            self._num_empty,
            Finding.warning("no_replies", "conversations without an assistant message are left out"),
        )
        if self._episodes is not None and self._episodes.num_joined:
            text = (
                f"{self._episodes.num_joined:,} rows continue an earlier call, so they are read as further turns of "
                f"{sum(bool(each.forked_tokens) for each in rollouts):,} episodes"
            )
            guesses.append(Finding.warning("joined_calls", text, AS_WRITTEN, key="workload.tidy"))
        return guesses

    def _notes(self) -> list[Finding]:
        """Return notes on how tokens were counted and what was omitted."""
        rollouts, fields = self.rollouts, self._fields
        num_counted = sum(each.is_counted for each in rollouts)
        counter = self._texts.counter
        notes = [counter.finding] if counter.is_exact and num_counted < len(rollouts) else []
        notes += counted(
            num_counted,
            Finding.detail("recorded_usage", "trajectories have the token counts of their recorded usage"),
        )
        notes += counted(
            self._num_padding, Finding.detail("padding", "rows only pad a batch, and are left out")
        )
        sessions = (
            "sessions have a row for each request: output_length gives a turn's tokens, and the time between two "
            "requests is the wait for the reply"
        )
        notes += counted(fields.num_joined, Finding.detail("sessions", sessions))
        remarks = Counter(remark for each in rollouts for remark in each.remarks)
        notes += [each for remark, count in remarks.items() for each in counted(count, remark)]
        notes += self._call_notes()
        notes += fields.reward_notes()
        notes += [FROM_NAMES] if self._has_named_steps else []
        paths = [*self._dump.KEYS, *self._dump.ALSO_READ] if self._dump else fields.read_keys()
        paths += FIELDS["data_source"]
        read = {top_name(path, self._keys) for path in (*paths, *self._mapping.values())}
        if ignored := [key for key in self._keys if key not in read]:
            notes.append(Finding.detail(IGNORED_COLUMNS, f"columns ignored: {listed(ignored)}"))
        if fields.unknown_roles:
            roles = listed(sorted(fields.unknown_roles))
            notes.append(
                Finding.note("unknown_roles", f"messages of unknown roles count as tool replies: {roles}")
            )
        num_repeated = len(rollouts) - len({each.name for each in rollouts})
        return notes + counted(
            num_repeated, Finding.detail("repeated_ids", "repeated ids get a suffix, such as #2")
        )

    def _call_notes(self) -> list[Finding]:
        """Return notes if the log seems to lack tool calls, tool names or failures, which routers rely on."""
        turns = (turn for each in self.rollouts for turn in each.turns)
        calls = [turn for turn in turns if turn.tool_name not in ("", USER_REPLY)]
        if not calls:
            fix = "if the log has some, add tool_calls to its assistant messages"
            return [Finding.note("no_calls", "no tool call was recognised", fix)]
        notes = counted(
            sum(turn.tool_name == "tool" for turn in calls),
            Finding.detail("unnamed_tools", "calls name no tool, and are called tool"),
        )
        if all(turn.tool_ok for turn in calls):
            text = f"no failure was recognised in {len(calls)} tool calls"
            notes.append(Finding.note("no_failures", text, "if some failed, add is_error to their replies"))
        return notes


class BadTimes:
    """A filter that removes and counts the negative or non-finite durations in a rollout log."""

    def __init__(self) -> None:
        self._count = 0
        self._first = ""

    def take_out(self, rollout: Rollout, place: str) -> None:
        """Mark a rollout's negative or non-finite durations as missing.

        Args:
            place: The record's location, for the warning.
        """
        if rollout.start_s is not None:
            rollout.start_s = self._valid_or_none(rollout.start_s, place, "the start of its sandbox")
        for index, turn in enumerate(rollout.turns):
            if turn.tool_latency_s is not None and not _is_valid_duration(turn.tool_latency_s):
                is_last = index + 1 == len(rollout.turns)
                what = "its scoring" if is_last else f"the call after turn {index}"
                rollout.turns[index] = turn._replace(
                    tool_latency_s=self._valid_or_none(turn.tool_latency_s, place, what)
                )

    def warnings(self) -> list[Finding]:
        """Return a warning with the number of invalid durations and the first example, if there were any."""
        if not self._count:
            return []
        text = f"{self._count} times are negative or lack an end, and count as missing; the first is {self._first}"
        return [Finding.warning("bad_times", text)]

    def _valid_or_none(self, seconds: float, place: str, what: str) -> float | None:
        if _is_valid_duration(seconds):
            return seconds
        self._count += 1
        value = f"takes {seconds:g} s" if isfinite(seconds) else "has no usable start or end"
        self._first = self._first or f"in {place}, where {what} {value}"
        return None


def _is_valid_duration(seconds: float) -> bool:
    return isfinite(seconds) and seconds >= 0


@dataclass(slots=True, eq=False)
class _Episode:
    """A recent episode that a later LLM call may continue.

    Attributes:
        stem: The last call's prompt, minus the end that a chat template may later rewrite.
        ending: The end of that call's completion.
    """

    rollout: Rollout
    stem: str
    prompt_chars: int
    ending: str


class Episodes:
    """Tracks recent episodes in order to append the logged LLM calls that continue them.

    Args:
        are_in_a_row: Whether the log stores an episode's calls consecutively.
    """

    def __init__(self, *, are_in_a_row: bool) -> None:
        self._are_in_a_row = are_in_a_row
        self._open: deque[_Episode] = deque(maxlen=1 if are_in_a_row else _OPEN_EPISODES)
        self._first_prompt = ""
        self.num_joined = 0

    def join(self, call: Rollout, prompt: str, completion: str) -> bool:
        """Append an LLM call to the earlier episode that it continues, and return whether one was found."""
        earlier = None if prompt == self._first_prompt else self._find_continued_episode(call, prompt)
        if earlier is None:
            self._first_prompt = prompt
        else:
            self._open.remove(earlier)
            _extend(earlier.rollout, call)
            self.num_joined += 1
        rollout = call if earlier is None else earlier.rollout
        stem = prompt[: max(len(prompt) - _HEADER_CHARS, len(prompt) // 2)]
        self._open.append(_Episode(rollout, stem, len(prompt), _completion_tail(completion)))
        return earlier is not None

    def _find_continued_episode(self, call: Rollout, prompt: str) -> _Episode | None:
        for each in reversed(self._open):
            if len(prompt) <= each.prompt_chars or not prompt.startswith(each.stem):
                continue
            is_same_task = each.rollout.group == call.group
            # A chat template may rewrite a tool call, so the completion need not reappear verbatim.
            if self._are_in_a_row:
                if (
                    is_same_task
                    and call.turns[0].prompt_tokens
                    > each.rollout.turns[-1].prompt_tokens + _MIN_GROWTH_TOKENS
                ):
                    return each
            elif is_same_task and each.rollout.step == call.step and _repeats_completion(prompt, each):
                return each
        return None


def _completion_tail(completion: str) -> str:
    """Return the end of a completion, without trailing special tokens."""
    ending = completion[-2 * _ENDING_CHARS :].rstrip()
    if ending.endswith(">"):
        ending = _END_MARKS.sub("", ending, count=1)
    return ending[-_ENDING_CHARS:]


def _repeats_completion(prompt: str, episode: _Episode) -> bool:
    """Return whether the newly appended part of `prompt` quotes the end of the episode's last completion.

    A very short ending does not count, because it could match by chance.
    """
    return len(episode.ending) >= _MIN_ENDING_CHARS and episode.ending in prompt[len(episode.stem) :]


def _extend(episode: Rollout, call: Rollout) -> None:
    """Append an LLM call's turns to an episode.

    The trainer trains on each call as a separate sequence, so the previous call's tokens are added to the
    episode's extra training tokens (`forked_tokens`).
    """
    last = episode.turns[-1]
    context = last.prompt_tokens + last.output_tokens
    payload = max(0, call.turns[0].prompt_tokens - context)
    episode.turns[-1] = last._replace(tool_name=last.tool_name or "tool", payload_tokens=payload)
    episode.turns += call.turns
    episode.forked_tokens += context
    episode.step = call.step
    if call.reward is not None:
        episode.reward = call.reward

"""Finds the length of a data set's longest prompt, without tokenizing all of a large one."""

import heapq
import json
import re
import string
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import count
from pathlib import Path
from typing import Any, Final, cast

from libra.system.tables.names import items_of, value_at
from libra.workloads.formats.tokens import CHARS_PER_TOKEN, TokenCounter

_TOKENIZED_BYTES: Final = 1 << 20
"""How much text is worth tokenizing. This takes under a second."""
_FEWEST_TOKENIZED: Final = 8
_WORD_BYTES: Final = f"{string.ascii_letters} ".encode()
_FAR_TOO_LONG: Final = 2
"""A prompt cannot fit if its rough length exceeds the model's context by this factor."""
_MESSAGE_MARKUP: Final = "\n0#0#0#0#\n"
"""About ten tokens under any tokenizer, which stand for a chat template's markup around each message."""
_ISSUE: Final = re.compile(r"\[ISSUE\](.*?)\[/ISSUE\]", re.DOTALL)


def issue_in(statement: str) -> str:
    """Return the part of an R2E-Gym problem statement that the agent sees."""
    tagged = _ISSUE.search(statement)
    return (tagged[1] if tagged else statement).strip()


def rough_tokens(text: bytes) -> int:
    """Return a fast estimate for ranking texts, in which each digit, mark and non-ASCII byte is a token."""
    dense = len(text.translate(None, _WORD_BYTES))
    return dense + (len(text) - dense) // CHARS_PER_TOKEN


class Longest[T]:
    """Keeps the items whose texts probably have the most tokens, as many as can be tokenized quickly.

    Args:
        limit_tokens: The model's longest context. Texts far beyond it are not kept.

    Attributes:
        most_bytes: The size of the largest text within that limit, kept or not.
        is_complete: Whether all such texts are kept.
    """

    def __init__(self, limit_tokens: int) -> None:
        self._limit = _FAR_TOO_LONG * limit_tokens
        self._heap: list[tuple[int, int, int, T]] = []
        self._order = count()
        self._num_bytes = self.most_bytes = 0
        self.is_complete = True

    def add(self, text: bytes, item: T) -> None:
        """Offer an item with its text."""
        if (tokens := rough_tokens(text)) > self._limit:
            return
        self.most_bytes = max(self.most_bytes, len(text))
        heapq.heappush(self._heap, (tokens, next(self._order), len(text), item))
        self._num_bytes += len(text)
        while self._num_bytes > _TOKENIZED_BYTES and len(self._heap) > _FEWEST_TOKENIZED:
            self._num_bytes -= heapq.heappop(self._heap)[2]
            self.is_complete = False

    def items(self) -> list[T]:
        """Return the kept items, longest first."""
        return [each[3] for each in sorted(self._heap, reverse=True)]


@dataclass(frozen=True, slots=True)
class PromptColumns:
    """The columns that make up a task's prompts.

    Attributes:
        prompt: The columns to try for the text or chat. The first with a value counts.
        others: The columns that also enter the prompt, such as a system message.
        max_characters: The task's own limit, beyond which it leaves a row out, or 0.
        has_issue_tags: Whether only the text between `[ISSUE]` tags counts.
    """

    prompt: tuple[str, ...]
    others: tuple[str, ...] = ()
    max_characters: int = 0
    has_issue_tags: bool = False


class LongestPrompts:
    """The longest prompts of some data files.

    Args:
        short_bytes: The size up to which a prompt's length does not matter.
        limit_tokens: The model's longest context. Longer prompts cannot be trained on, and do not count.

    Raises:
        UserError: If a file is unreadable. Unusable rows are left for the task to report.
    """

    def __init__(
        self, files: Sequence[Path], columns: PromptColumns, short_bytes: int, limit_tokens: int
    ) -> None:
        self._limit_tokens, self._longest = limit_tokens, Longest[bytes](limit_tokens)
        self._tokens: dict[str, int] = {}
        for file in files:
            for text in _prompts(file, columns):
                if len(text) > short_bytes:
                    self._longest.add(text, text)

    @property
    def most_bytes(self) -> int:
        """The size of the largest prompt, which bounds its tokens under any tokenizer, or 0 if all are short."""
        return self._longest.most_bytes

    def most_tokens(self, tokenizer: Path) -> int:
        """Return the tokens of the longest prompt under a `tokenizer.json`. Raises UserError if that is unusable."""
        if str(tokenizer) not in self._tokens:
            counter, most = TokenCounter(str(tokenizer)), 0
            for text in self._longest.items():
                if (
                    len(text) > most
                    and (tokens := int(counter.count([text.decode()])[0])) < self._limit_tokens
                ):
                    most = max(most, tokens)
            self._tokens[str(tokenizer)] = most or (0 if self._longest.is_complete else self._limit_tokens)
        return self._tokens[str(tokenizer)]


def longest_prompts(
    files: Sequence[Path], columns: PromptColumns, short_bytes: int, limit_tokens: int
) -> LongestPrompts:
    """Return `LongestPrompts` for these arguments, and read the files again only if they have changed."""
    versions = tuple((file.absolute(), (about := file.stat()).st_size, about.st_ctime_ns) for file in files)
    return _read(versions, columns, short_bytes, limit_tokens)


@lru_cache(maxsize=32)
def _read(
    versions: tuple[tuple[Path, int, int], ...], columns: PromptColumns, short_bytes: int, limit_tokens: int
) -> LongestPrompts:
    return LongestPrompts([file for file, _, _ in versions], columns, short_bytes, limit_tokens)


def _prompts(file: Path, columns: PromptColumns) -> Iterator[bytes]:
    from libra.system.tables.reader import TableFile  # Arrow is slow to import.

    names = (*columns.prompt, *columns.others)
    for _, row in TableFile(file, names).records(columns=names):
        prompt = next((value for name in columns.prompt if (value := _column(row, name)) is not None), "")
        text = issue_in(prompt) if columns.has_issue_tags and isinstance(prompt, str) else _text_of(prompt)
        if 0 < columns.max_characters < len(text) and not _fits(prompt, columns.max_characters):
            continue
        for name in columns.others:
            if (value := _column(row, name)) is not None:
                text += _MESSAGE_MARKUP + (value if isinstance(value, str) else _as_json(value))
        yield text.encode(errors="replace")


def _column(row: Any, path: str) -> Any:
    """Return a row's value at a dotted path, which may lead into JSON that is stored as text."""
    value = value_at(row, path)
    if value is None and "." in path:
        name, _, rest = path.partition(".")
        return _column(_decoded(value_at(row, name)), rest)
    return value


def _decoded(value: Any) -> Any:
    if isinstance(value, str) and value.startswith(("[", "{")):
        with suppress(ValueError, RecursionError):
            return json.loads(value)
    return value


def _messages(prompt: Any) -> list[dict[str, Any]]:
    """Return a chat's messages without the reference solution at its end, or [] for anything but a chat."""
    chat = _decoded(prompt)
    listed = items_of(chat) or items_of(value_at(chat, "messages")) or [chat]
    messages = [cast(dict[str, Any], each) for each in map(_decoded, listed) if isinstance(each, dict)]
    while messages and _role(messages[-1]) in ("assistant", "gpt"):
        messages.pop()
    return messages if all(map(_role, messages)) else []


def _role(message: dict[str, Any]) -> Any:
    return message.get("role") or message.get("from")


def _content(message: dict[str, Any]) -> str:
    content = message.get("content") or message.get("value") or ""
    return content if isinstance(content, str) else _as_json(content)


def _text_of(prompt: Any) -> str:
    if not (messages := _messages(prompt)):
        return prompt if isinstance(prompt, str) else _as_json(prompt)
    calls = (_as_json(each["tool_calls"]) for each in messages if each.get("tool_calls"))
    return _MESSAGE_MARKUP.join((*map(_content, messages), *calls))


def _fits(prompt: Any, max_characters: int) -> bool:
    """Return whether a chat's user messages, which are all that a task's own limit counts, are within it."""
    texts = [_content(each) for each in _messages(prompt) if _role(each) in ("user", "human")]
    return bool(texts) and len("\n\n".join(texts)) <= max_characters


def _as_json(value: Any) -> str:
    # Llama's chat templates indent tool descriptions in this way, which takes the most tokens.
    return json.dumps(value, ensure_ascii=False, indent=4, default=str)

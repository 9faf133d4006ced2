"""Rules for splitting one turn's generation across several requests without changing the result.

A driver resumes a turn by appending the tokens generated so far to the prompt, so the engine cannot tell
where the turn began. `inexact_settings` decides whether a turn may be split, and `Continuation.ending`
decides whether a response ends the turn. Sampling settings and finish reasons are vLLM's.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

ENDED: Final = ("stop", "length")
PAUSED: Final = "paused"
"""The finish reason for a request that ended normally but left its turn unfinished."""

_SPLIT_SAFE_SETTINGS: Final = frozenset(
    (
        *("temperature", "top_p", "top_k", "min_p", "repetition_penalty", "logit_bias", "allowed_token_ids"),
        *("max_tokens", "stop", "stop_token_ids", "ignore_eos", "include_stop_str_in_output"),
        *("logprobs", "detokenize", "skip_special_tokens", "output_kind"),
    )
)
"""Sampling settings that allow a turn to be split into several requests, because they treat prompt and output
alike or `Continuation` handles them.
"""
_NEUTRAL_VALUES: Final = {"n": 1, "presence_penalty": 0, "frequency_penalty": 0, "min_tokens": 0}
_REPLACEMENT_CHAR: Final = "\ufffd"
_MARGIN_TOKENS: Final = 64
"""A margin in the search for stop strings, for tokens that have no text or whose text the engine withholds."""


def inexact_settings(sampling: Mapping[str, Any]) -> list[str]:
    """Return the sampling settings in use that prevent splitting a turn into several requests.

    Any setting not known to be safe is included. For example, presence and frequency penalties, `min_tokens`,
    `bad_words`, structured outputs and thinking budgets see only the current request's output. A seed
    restarts its random stream with each request, which matters unless sampling is greedy.
    """
    exact = _SPLIT_SAFE_SETTINGS | {"seed"} if sampling.get("temperature") == 0 else _SPLIT_SAFE_SETTINGS
    return [
        name
        for name, value in sampling.items()
        if name not in exact and value not in (None, [], (), {}, _NEUTRAL_VALUES.get(name))
    ]


@dataclass(frozen=True, slots=True)
class Continuation:
    """Stop detection for one request of a turn whose generation may span several requests.

    Attributes:
        context: The request's prompt. Its last `num_generated` tokens are the turn's output so far.
        decode: Converts tokens to the text that the engine searches for `stop` strings.
        is_quoted: Given the turn's tokens up to a stop string, returns whether the model only quoted that
            string, so that the turn continues.
    """

    context: Sequence[int] = ()
    num_generated: int = 0
    stop_token_ids: Collection[int] = ()
    stop: Sequence[str] = ()
    decode: Callable[[Sequence[int]], str] = lambda token_ids: ""
    is_quoted: Callable[[Sequence[int]], bool] | None = None

    @property
    def reach_tokens(self) -> int:
        """The number of tokens to search on each side of the request boundary for a split stop string.

        It is 0 if no stop string can span the boundary.
        """
        if not (self.num_generated and self.stop):
            return 0
        return 4 * max(map(len, self.stop)) + _MARGIN_TOKENS  # A character has up to four bytes.

    def ending(self, token_ids: Sequence[int], finish_reason: str, max_tokens: float) -> tuple[int, str]:
        """Return how many of the request's output tokens to keep, and the turn's finish reason.

        The turn continues unless that reason is in `ENDED`.

        Args:
            max_tokens: The turn's remaining token budget before this request.
        """
        if (count := self.split_stop(token_ids)) and not self._quotes_stop(token_ids[:count]):
            return count, "stop"
        if not (count := len(token_ids)):
            return 0, finish_reason
        if token_ids[-1] in self.stop_token_ids:
            return count, "stop"
        if finish_reason == "stop" and self._is_genuine_stop(token_ids) and not self._quotes_stop(token_ids):
            return count, "stop"
        if count >= max_tokens:
            return count, "length"
        return count, PAUSED if finish_reason in ENDED else finish_reason

    def split_stop(self, token_ids: Sequence[int]) -> int | None:
        """Return how many leading output tokens complete a stop string begun in an earlier request.

        Returns 0 if there is no such string, and None if further tokens may still complete one.
        """
        if not self.reach_tokens:
            return 0
        cut = len(self._text(()).rstrip(_REPLACEMENT_CHAR))
        for count in range(1, min(len(token_ids), self.reach_tokens) + 1):
            text = self._text(token_ids[:count])
            if text.endswith(_REPLACEMENT_CHAR):  # The engine also waits for the rest of the character.
                continue
            if self._has_stop_after(cut, text):
                return count
            if not any(text[cut:] in stop for stop in self.stop):
                return 0
        return None if len(token_ids) < self.reach_tokens else 0

    def _is_genuine_stop(self, token_ids: Sequence[int]) -> bool:
        """Return whether the stop that the engine reported is genuine.

        If a request resumes in the middle of a character, vLLM matches stop strings in the whole prompt.
        """
        if not (self.reach_tokens and self._text(()).endswith(_REPLACEMENT_CHAR)):
            return True
        return self._has_stop_after(len(self._text(()).rstrip(_REPLACEMENT_CHAR)), self._text(token_ids))

    def _has_stop_after(self, cut: int, text: str) -> bool:
        """Return whether a stop string ends after index `cut` of `text`.

        Any earlier one was only quoted, or it would have ended the turn.
        """
        return any(stop in text[max(0, cut - len(stop) + 1) :] for stop in self.stop)

    def _quotes_stop(self, token_ids: Sequence[int]) -> bool:
        before = self.context[len(self.context) - self.num_generated :]
        return self.is_quoted is not None and self.is_quoted([*before, *token_ids])

    def _text(self, token_ids: Sequence[int]) -> str:
        """Decode the turn's last tokens from earlier requests, followed by `token_ids`."""
        start = len(self.context) - min(self.num_generated, self.reach_tokens)
        before = self.context[start - 1 : start]  # Some tokenizers drop a leading space.
        return self.decode([*before, *self.context[start:], *token_ids])[len(self.decode(before)) :]

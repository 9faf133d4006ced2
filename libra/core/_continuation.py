"""The rules by which a turn that was cut into several requests equals one that was generated whole.

A driver continues a turn by sending its tokens so far as part of the prompt. The engine then cannot tell where the
turn began. So the driver asks `inexact_settings` whether the turn may be cut at all, and `Continuation.ending` what
each request's answer means for the turn. Settings and finish reasons are vLLM's.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

ENDED: Final = ("stop", "length")
PAUSED: Final = "paused"
"""The finish reason of a request that has ended normally, while its turn has not."""

_EXACT: Final = frozenset(
    (
        *("temperature", "top_p", "top_k", "min_p", "repetition_penalty", "logit_bias", "allowed_token_ids"),
        *("max_tokens", "stop", "stop_token_ids", "ignore_eos", "include_stop_str_in_output"),
        *("logprobs", "detokenize", "skip_special_tokens", "output_kind"),
    )
)
"""Settings that treat prompt and output alike, or that `Continuation` carries across a cut."""
_NEUTRAL: Final = {"n": 1, "presence_penalty": 0, "frequency_penalty": 0, "min_tokens": 0}
_PART_OF_A_CHARACTER: Final = "\ufffd"
_SPARE_TOKENS: Final = 64
"""Allows for tokens that have no text, or whose text the engine holds back."""


def inexact_settings(sampling: Mapping[str, Any]) -> list[str]:
    """Return the names of the sampling settings under which a turn must stay whole.

    These are all that are in use and not known to be exact. Presence and frequency penalties, `min_tokens`,
    `bad_words`, structured outputs and thinking budgets, for example, look only at the request's own output.
    A seed starts its random stream again with each request, which matters unless sampling is greedy.
    """
    exact = _EXACT | {"seed"} if sampling.get("temperature") == 0 else _EXACT
    return [
        name
        for name, value in sampling.items()
        if name not in exact and value not in (None, [], (), {}, _NEUTRAL.get(name))
    ]


@dataclass(frozen=True, slots=True)
class Continuation:
    """One request of a turn. context: its prompt, whose last `num_generated` tokens are the turn so far.

    decode: returns the text in which the engine looks for the `stop` strings. is_quoted: given the whole turn up to
    a stop string, says whether the turn only quotes that string and goes on.
    """

    context: Sequence[int] = ()
    num_generated: int = 0
    stop_token_ids: Collection[int] = ()
    stop: Sequence[str] = ()
    decode: Callable[[Sequence[int]], str] = lambda token_ids: ""
    is_quoted: Callable[[Sequence[int]], bool] | None = None

    @property
    def reach_tokens(self) -> int:
        """How far from the cut a stop string that spans it can begin or end; 0 if there can be none."""
        if not (self.num_generated and self.stop):
            return 0
        return 4 * max(map(len, self.stop)) + _SPARE_TOKENS  # A character has up to four bytes.

    def ending(self, token_ids: Sequence[int], finish_reason: str, max_tokens: float) -> tuple[int, str]:
        """Return how many of the request's tokens belong to the turn, and the turn's finish reason after them.

        max_tokens: what the turn had left before this request. Unless the reason is in `ENDED`, the turn goes on.
        """
        if (count := self.split_stop(token_ids)) and not self._quotes_stop(token_ids[:count]):
            return count, "stop"
        if not (count := len(token_ids)):
            return 0, finish_reason
        if token_ids[-1] in self.stop_token_ids:
            return count, "stop"
        if finish_reason == "stop" and self._is_stop(token_ids) and not self._quotes_stop(token_ids):
            return count, "stop"
        if count >= max_tokens:
            return count, "length"
        return count, PAUSED if finish_reason in ENDED else finish_reason

    def split_stop(self, token_ids: Sequence[int]) -> int | None:
        """Return how many of the request's first tokens complete a stop string that the cut has split.

        That is 0 if there is no such string, and None if further tokens may still complete one.
        """
        if not self.reach_tokens:
            return 0
        cut = len(self._text(()).rstrip(_PART_OF_A_CHARACTER))
        for count in range(1, min(len(token_ids), self.reach_tokens) + 1):
            text = self._text(token_ids[:count])
            if text.endswith(_PART_OF_A_CHARACTER):  # The engine too waits for the rest of it.
                continue
            if self._has_stop_after(cut, text):
                return count
            if not any(text[cut:] in stop for stop in self.stop):
                return 0
        return None if len(token_ids) < self.reach_tokens else 0

    def _is_stop(self, token_ids: Sequence[int]) -> bool:
        """Check the engine's stop. After a cut inside a character, vLLM finds stop strings in the whole prompt."""
        if not (self.reach_tokens and self._text(()).endswith(_PART_OF_A_CHARACTER)):
            return True
        return self._has_stop_after(len(self._text(()).rstrip(_PART_OF_A_CHARACTER)), self._text(token_ids))

    def _has_stop_after(self, cut: int, text: str) -> bool:
        """Return whether a stop string ends after the cut. One before it was quoted, or the turn would be over."""
        return any(stop in text[max(0, cut - len(stop) + 1) :] for stop in self.stop)

    def _quotes_stop(self, token_ids: Sequence[int]) -> bool:
        before = self.context[len(self.context) - self.num_generated :]
        return self.is_quoted is not None and self.is_quoted([*before, *token_ids])

    def _text(self, token_ids: Sequence[int]) -> str:
        """Return the text of the turn's last tokens before the cut, and of these after it."""
        start = len(self.context) - min(self.num_generated, self.reach_tokens)
        before = self.context[start - 1 : start]  # Some tokenizers drop a space that begins a text.
        return self.decode([*before, *self.context[start:], *token_ids])[len(self.decode(before)) :]

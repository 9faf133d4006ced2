"""DAPO's two treatments of over-long answers (arXiv 2503.14476): a soft length penalty, and masking.

Both apply when a batch is handed to the trainer. The record, evaluation and dynamic sampling see the task's own
reward.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import repeat
from typing import Final, NamedTuple, Protocol

from libra.core._endings import Ending

_SIDE_CALL_TOKENS: Final = 64


class Tokens(Protocol):
    """What is read of one token sequence of an episode."""

    generated: list[bool]
    out_of_context: bool


class Episode(Tokens, Protocol):
    """What is read of an `executor.tasks.episodes.Episode`."""

    ending: str
    finished: bool
    removed_tokens: dict[int, int]
    finish_reasons: list[str]
    turn_spans: list[tuple[int, int]]
    turn_limits: list[int]

    @property
    def turn_sequences(self) -> Sequence[Tokens]: ...

    @property
    def sequences(self) -> Sequence[Tokens]: ...


@dataclass(frozen=True, slots=True)
class OverlongConfig:
    """How training treats responses that approach or reach the token limit."""

    mask: bool = False
    """Do not train on a sequence whose last turn was cut off or whose context ran out; its reward still counts
    for its group's mean."""
    penalty: float = 0.0
    """Subtracted from the reward of a trajectory with a turn that reaches its token limit, even if only with text
    after its action; 0 switches it off."""
    buffer_fraction: float = 0.2
    """The penalty grows linearly from 0 over this last part of a turn's token limit."""
    mask_endings: tuple[str, ...] = ()
    """Do not train on episodes that ended for one of these reasons, such as `[turns, context]`; their rewards
    still count for their groups' means, except for a `reward_on_error`."""

    def __post_init__(self) -> None:
        trained = [each.value for each in Ending if each not in (Ending.FAILED, Ending.NODE_LOST)]
        for ending in self.mask_endings:
            if ending not in trained:
                raise ValueError(f"mask_endings has {ending!r}; choose among {', '.join(trained)}")
        if not 0 <= self.penalty < math.inf:
            raise ValueError(f"penalty is subtracted, so it must be finite and 0 or more, got {self.penalty}")
        if not 0 < self.buffer_fraction <= 1:
            raise ValueError(f"buffer_fraction must lie in (0, 1], got {self.buffer_fraction}")

    def masks(self, episode: Episode) -> bool:
        """Whether none of its tokens is trained on."""
        return all(self.masked_sequences(episode))

    def masked_sequences(self, episode: Episode) -> list[bool]:
        """Return for each of its sequences whether it is left out of the loss."""
        if self.mask_endings and episode.ending in self.mask_endings:
            return [True] * len(episode.sequences)
        last = {id(turn.sequence): turn.finish_reason for turn in _judged_turns(episode)} if self.mask else {}
        return [
            self.mask and (each.out_of_context or last.get(id(each)) == "length")
            for each in episode.sequences
        ]

    def penalty_of(self, episode: Episode, max_new_tokens: int, max_model_len: int) -> float:
        """The penalty of the turn that came closest to its limit, which an agent or the context may have lowered."""
        used = max(
            (
                (turn.end - turn.start)
                / max(1, min(max_new_tokens, turn.max_tokens or max_new_tokens, max_model_len - turn.start))
                for turn in _judged_turns(episode)
            ),
            default=0.0,
        )
        unused = 0.0 if episode.out_of_context else max(0.0, 1 - used)
        return self.penalty * max(0.0, 1 - unused / self.buffer_fraction)


def has_masked_placeholder(config: OverlongConfig, episode: Episode) -> bool:
    """Return whether an episode is masked and only has `reward_on_error`, which must not affect its group."""
    return episode.finished and episode.ending == Ending.NO_VERDICT and config.masks(episode)


class _Turn(NamedTuple):
    """A turn as the engine generated it, so `end` includes the text that was removed after its action."""

    sequence: object
    start: int
    end: int
    max_tokens: int
    finish_reason: str


def _judged_turns(episode: Episode) -> list[_Turn]:
    """Leave out an agent's side calls, and the answers that it never received."""
    removed = episode.removed_tokens
    whole = [(start, end + removed.get(turn, 0)) for turn, (start, end) in enumerate(episode.turn_spans)]
    spans = zip(whole, episode.finish_reasons or repeat("stop"), strict=False)
    if not episode.turn_sequences:
        return [_Turn(episode, *span, 0, reason) for span, reason in spans]
    limits = episode.turn_limits
    return [
        _Turn(sequence, start, end, limit, reason)
        for ((start, end), reason), sequence, limit in zip(
            spans, episode.turn_sequences, limits, strict=False
        )
        if any(sequence.generated[start : start + 1]) and not is_side_call(limit, limits)
    ]


def is_side_call(limit: int, limits: Sequence[int]) -> bool:
    """Whether a call is meant to be short, as for a title: it allows few tokens, and fewer than another call.

    limits: the `max_tokens` of a trajectory's calls, with 0 for none.
    """
    return 0 < limit <= _SIDE_CALL_TOKENS and (0 in limits or limit < max(limits, default=0))

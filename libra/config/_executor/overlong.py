"""DAPO's soft length penalty and loss masking for overlong responses (arXiv 2503.14476).

Both are applied when a batch is sent to the trainer. The run record, evaluation and dynamic sampling see the
unmodified task reward.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import repeat
from typing import Final, NamedTuple, Protocol

from libra.core._endings import Ending

_SIDE_CALL_TOKENS: Final = 64


class Tokens(Protocol):
    """The fields of an episode's token sequence that overlong masking and penalties need."""

    generated: list[bool]
    out_of_context: bool


class Episode(Tokens, Protocol):
    """The fields of `executor.tasks.episodes.Episode` that overlong masking and penalties need."""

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
    """Exclude a sequence from the loss if its last turn was truncated or its context ran out. Its reward
    still counts toward its group's mean.
    """
    penalty: float = 0.0
    """The amount subtracted from a trajectory's reward if any turn reaches its token limit. Text generated
    after the turn's tool call or answer counts toward the limit. 0 disables the penalty.
    """
    buffer_fraction: float = 0.2
    """The final fraction of a turn's token limit, over which the penalty grows linearly from 0."""
    mask_endings: tuple[str, ...] = ()
    """Exclude episodes from the loss if they ended for one of these reasons, such as `[turns, context]`.
    Their rewards still count toward their groups' means, except for a `reward_on_error`.
    """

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
        """Return whether the whole episode is masked out of the loss."""
        return all(self.masked_sequences(episode))

    def masked_sequences(self, episode: Episode) -> list[bool]:
        """Return, for each of an episode's training sequences, whether it is masked out of the loss."""
        if self.mask_endings and episode.ending in self.mask_endings:
            return [True] * len(episode.sequences)
        last = (
            {id(turn.sequence): turn.finish_reason for turn in _counted_turns(episode)} if self.mask else {}
        )
        return [
            self.mask and (each.out_of_context or last.get(id(each)) == "length")
            for each in episode.sequences
        ]

    def penalty_of(self, episode: Episode, max_new_tokens: int, max_model_len: int) -> float:
        """Return an episode's length penalty, based on the turn that came closest to its token limit.

        An agent's own `max_tokens` or the remaining context may lower a turn's limit. An episode that ran out
        of context gets the full penalty.
        """
        used = max(
            (
                (turn.end - turn.start)
                / max(1, min(max_new_tokens, turn.max_tokens or max_new_tokens, max_model_len - turn.start))
                for turn in _counted_turns(episode)
            ),
            default=0.0,
        )
        unused = 0.0 if episode.out_of_context else max(0.0, 1 - used)
        return self.penalty * max(0.0, 1 - unused / self.buffer_fraction)


def has_masked_placeholder(config: OverlongConfig, episode: Episode) -> bool:
    """Return whether an episode is masked out of the loss and has only a placeholder reward.

    The placeholder is `reward_on_error`, given if scoring fails. It must not affect the group's advantages.
    """
    return episode.finished and episode.ending == Ending.NO_VERDICT and config.masks(episode)


class _Turn(NamedTuple):
    """A turn's token span as generated, including any text later cut off after its tool call or answer."""

    sequence: object
    start: int
    end: int
    max_tokens: int
    finish_reason: str


def _counted_turns(episode: Episode) -> list[_Turn]:
    """Return the turns that count for overlong masking and penalties.

    This excludes an agent's short auxiliary calls, and responses that the agent never received.
    """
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
    """Return whether an agent's model call is a short auxiliary one, such as generating a title.

    A call counts as auxiliary if it allows at most 64 tokens and some other call allows more.

    Args:
        limit: This call's `max_tokens`.
        limits: The `max_tokens` of each call in the trajectory, with 0 for no limit.
    """
    return 0 < limit <= _SIDE_CALL_TOKENS and (0 in limits or limit < max(limits, default=0))

"""DAPO's soft length penalty and loss masking for overlong responses (arXiv 2503.14476).

Both are applied when a batch is sent to the trainer. The run record, evaluation and dynamic sampling see the
unmodified task reward.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Protocol

from libra.core.ids import SAMPLED_AGAIN, SHORT_TURN_TOKENS, Ending
from libra.core.ranges import within
from libra.core.settings import MODELLED, NO_EFFECT


class Tokens(Protocol):
    """The fields of an episode's token sequence that overlong masking and penalties need."""

    generated: list[bool]
    out_of_context: bool


class Turn(Protocol):
    """The part of `executor.tasks.episodes.Turn` that overlong masking and penalties need."""

    @property
    def sequence(self) -> Tokens: ...
    @property
    def start(self) -> int: ...
    @property
    def end(self) -> int: ...
    @property
    def removed_tokens(self) -> int: ...
    @property
    def max_tokens(self) -> int: ...
    @property
    def finish_reason(self) -> str: ...


class Episode(Protocol):
    """The part of `executor.tasks.episodes.Episode` that overlong masking and penalties need."""

    @property
    def ending(self) -> str: ...
    @property
    def finished(self) -> bool: ...
    @property
    def turns(self) -> Sequence[Turn]: ...
    @property
    def sequences(self) -> Sequence[Tokens]: ...


@dataclass(frozen=True, slots=True)
class OverlongConfig:
    """How training treats responses that approach or reach the token limit."""

    mask: Annotated[bool, NO_EFFECT] = False
    """Exclude a sequence from the loss if its last turn was truncated or its context ran out. Its reward
    still counts toward its group's mean.
    """
    penalty: Annotated[float, MODELLED] = 0.0
    """The amount subtracted from a trajectory's reward if any turn reaches its token limit. Text generated
    after the turn's tool call or answer counts toward the limit. 0 disables the penalty.
    """
    buffer_fraction: Annotated[float, NO_EFFECT] = 0.2
    """The final fraction of a turn's token limit, over which the penalty grows linearly from 0."""
    mask_endings: Annotated[tuple[str, ...], NO_EFFECT] = ()
    """Exclude episodes from the loss if they ended for one of these reasons, such as `[turns, context]`.
    Their rewards still count toward their groups' means, except with `no_verdict`.
    """

    def __post_init__(self) -> None:
        trained = [each.value for each in Ending if each not in SAMPLED_AGAIN]
        for ending in self.mask_endings:
            if ending not in trained:
                raise ValueError(f"mask_endings has {ending!r}; choose among {', '.join(trained)}")
        if not 0 <= self.penalty < math.inf:
            raise ValueError(f"penalty is subtracted, so it must be finite and 0 or more, got {self.penalty}")
        within(self, "(0, 1]", "buffer_fraction")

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
                (turn.end + turn.removed_tokens - turn.start)
                / max(1, min(max_new_tokens, turn.max_tokens or max_new_tokens, max_model_len - turn.start))
                for turn in _counted_turns(episode)
            ),
            default=0.0,
        )
        unused = 0.0 if any(each.out_of_context for each in episode.sequences) else max(0.0, 1 - used)
        return self.penalty * max(0.0, 1 - unused / self.buffer_fraction)


def has_masked_placeholder(config: OverlongConfig, episode: Episode) -> bool:
    """Return whether an episode is masked out of the loss and has only a placeholder reward.

    The placeholder is given if scoring fails. It must not affect the group's advantages.
    """
    return episode.finished and episode.ending == Ending.NO_VERDICT and config.masks(episode)


def _counted_turns(episode: Episode) -> list[Turn]:
    """Return the turns that count for overlong masking and penalties.

    This excludes an agent's short auxiliary calls, and responses that the agent never received.
    """
    limits = [turn.max_tokens for turn in episode.turns]
    return [
        turn
        for turn in episode.turns
        if any(turn.sequence.generated[turn.start : turn.start + 1])
        and not is_side_call(turn.max_tokens, limits)
    ]


def is_side_call(limit: int, limits: Sequence[int]) -> bool:
    """Return whether an agent's model call is a short auxiliary one, such as generating a title.

    A call counts as auxiliary if it allows at most 64 tokens and some other call allows more.

    Args:
        limit: This call's `max_tokens`.
        limits: The `max_tokens` of each call in the trajectory, with 0 for no limit.
    """
    return 0 < limit <= SHORT_TURN_TOKENS and (0 in limits or limit < max(limits, default=0))

"""A training job's episode limits, applied to simulated trajectories."""

from dataclasses import dataclass, fields

import numpy as np

from libra.workloads.table import Chunk, Ints, TurnData


@dataclass(frozen=True, slots=True)
class EpisodeLimits:
    """A training job's turn and token limits per episode.

    A simulated trajectory ends with the first turn that reaches a limit.
    """

    max_turn_tokens: int | None = None
    """Maximum output tokens per turn."""
    max_turns: int | None = None
    """Maximum turns per episode."""
    max_prompt_tokens: int | None = None
    """Maximum prompt tokens for every turn after the first."""
    max_context_tokens: int | None = None
    """Maximum prompt plus output tokens per turn. A first prompt that fills the context is not truncated, so
    the run drops it.
    """

    def __post_init__(self) -> None:
        for each in fields(self):
            value = getattr(self, each.name)
            if value is not None and value < 1:
                raise ValueError(f"{each.name} must be at least 1, or null for no limit, got {value}")

    def room_tokens(self, turns: Chunk | TurnData, prompt: Ints) -> Ints:
        """Return each turn's output tokens, capped by these limits.

        The result is 0 for a turn past `max_turns`, or for a non-first turn whose prompt is too long.
        """
        starts = turns.first_turn[:-1]
        position = np.arange(len(prompt)) - np.repeat(starts, np.diff(turns.first_turn))
        room = turns.output_tokens.copy()
        if self.max_turn_tokens is not None:
            room = np.minimum(room, self.max_turn_tokens)
        if self.max_turns is not None:
            room[position >= self.max_turns] = 0
        if self.max_prompt_tokens is not None:
            room[(position > 0) & (prompt > self.max_prompt_tokens)] = 0
        if self.max_context_tokens is not None:
            left = np.maximum(self.max_context_tokens - prompt, 0)
            is_dropped = (position == 0) & (left == 0)
            room = np.where(is_dropped, room, np.minimum(room, left))
        return room

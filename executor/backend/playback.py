"""The calls into a played episode, whose turns may start new training sequences."""

from typing import Any

from executor.backend.stepping import Stepper
from executor.tasks.environments.playback import PlayedEpisode
from executor.tasks.episodes import Episode, TokenSequence
from executor.tasks.tools.result import ToolResult


class PlaybackStepper(Stepper):
    """The `Stepper` for `executor.playback`, whose workload gives every prompt's length and what it continues."""

    def next_prompt(self, episode: Episode, result: ToolResult) -> list[int]:
        """Return the tokens that the workload adds to the context that the next turn keeps."""
        return list(episode.state.observe(result).token_ids)

    def begin_turn(self, episode: Episode, prompt: Any) -> int:
        """Start the next turn in its predecessor's sequence, or in a new one that begins like it."""
        state: PlayedEpisode = episode.state
        turn, kept_tokens, is_whole = state.kept
        episode.sequence = episode.turns[turn].sequence
        if not is_whole:
            kept, episode.sequence = episode.tokens[:kept_tokens], TokenSequence()
            episode.extend_prompt(kept)
        return super().begin_turn(episode, prompt)

"""Classification of why an episode ended, from its last turn, its environment's result and its reward."""

from typing import Final

from executor.system.launchers.base import NodeLost
from executor.tasks.environments.base import End
from executor.tasks.episodes import Episode
from libra.core._endings import Ending
from libra.core.errors import UserError

_ENDING_BY_LIMIT: Final = {"calls": Ending.TURNS}
"""The end reason for each value of `Episode.limit` that is not itself an `Ending`."""


def ending_of(episode: Episode, end: End) -> str:
    """Return the reason why an episode ended, as far as it is known before scoring."""
    if episode.error:
        return Ending.FAILED
    if episode.out_of_context:
        return Ending.CONTEXT
    # With more tokens, the model might have answered.
    if episode.cut_off_by and end.reason in ("", Ending.TURNS):
        return episode.cut_off_by
    return end.reason or Ending.ANSWER


def ending_after(error: BaseException) -> str:
    """Return "node_lost" if the loss of a node caused this tool or grader error, and "" otherwise."""
    cause: BaseException | None = error
    while isinstance(cause, UserError) and not isinstance(cause, NodeLost):
        cause = cause.__cause__
    return Ending.NODE_LOST if isinstance(cause, NodeLost) else ""


def cutting_limit(turn_end: int, max_model_len: int) -> Ending:
    """Return which limit truncated a turn: the context length or the per-turn token limit.

    Args:
        turn_end: The token position in the context at which the turn ends.
    """
    return Ending.CONTEXT if turn_end >= max_model_len else Ending.TOKENS


def ending_at(limit: str, cut_off_by: str) -> str:
    """Return the end reason to record for an episode that stopped at a limit, such as "tokens".

    Such an episode gets the fallback reward `executor.limit_reward`.

    Args:
        cut_off_by: The limit that truncated the last turn, if any. It replaces "tokens".
    """
    if limit == Ending.TOKENS and cut_off_by:
        return cut_off_by
    return _ENDING_BY_LIMIT.get(limit, limit)


class _Graded(float):
    """A reward tagged with the reason why the episode's grader did not finish."""

    ending: Ending


def graded(reward: float, ending: Ending) -> float:
    """Return the reward, tagged with the reason why grading did not finish, such as a timeout.

    `ending_in` reads the tag.
    """
    noted = _Graded(reward)
    noted.ending = ending
    return noted


def ending_in(reward: float) -> str:
    """Return the grader failure that a reward is tagged with, or "" if the grader gave a verdict."""
    if isinstance(reward, _Graded):
        return reward.ending
    return Ending.NO_VERDICT if getattr(reward, "is_fallback", False) else ""

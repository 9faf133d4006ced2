"""Decides why an episode ended, from its last turn, what its environment said, and its reward."""

from typing import Final

from executor.system.launchers.base import NodeLost
from executor.tasks.environments.base import End
from executor.tasks.episodes import Episode
from libra.core._endings import Ending
from libra.core.errors import UserError

_OF_LIMIT: Final = {"calls": Ending.TURNS}
"""The other values of `Episode.limit` are endings themselves."""


def ending_of(episode: Episode, end: End) -> str:
    """Return the ending of an episode that has not been scored yet."""
    if episode.error:
        return Ending.FAILED
    if episode.out_of_context:
        return Ending.CONTEXT
    if episode.cut_off_by and end.reason in ("", Ending.TURNS):  # With more room, it might have answered.
        return episode.cut_off_by
    return end.reason or Ending.ANSWER


def ending_after(error: BaseException) -> str:
    """Return `node_lost` if a lost node is behind the error of a tool or a grader, and otherwise ""."""
    cause: BaseException | None = error
    while isinstance(cause, UserError) and not isinstance(cause, NodeLost):
        cause = cause.__cause__
    return Ending.NODE_LOST if isinstance(cause, NodeLost) else ""


def cutting_limit(turn_end: int, max_model_len: int) -> Ending:
    """Return the limit that cut off a turn which ends at this position of its context."""
    return Ending.CONTEXT if turn_end >= max_model_len else Ending.TOKENS


def ending_at(limit: str, cut_off_by: str) -> str:
    """Return the ending of an episode that gets `executor.limit_reward` for this limit."""
    if limit == Ending.TOKENS and cut_off_by:
        return cut_off_by
    return _OF_LIMIT.get(limit, limit)


class _Graded(float):
    """The reward of an episode that kept its grader from finishing."""

    ending: Ending


def graded(reward: float, ending: Ending) -> float:
    """Return the reward with a note of what became of its grader, which `ending_in` reads."""
    noted = _Graded(reward)
    noted.ending = ending
    return noted


def ending_in(reward: float) -> str:
    """Return the ending that a reward reports of its grader, or "" if that gave its verdict."""
    if isinstance(reward, _Graded):
        return reward.ending
    return Ending.NO_VERDICT if getattr(reward, "is_fallback", False) else ""

"""The end reasons that a truncated turn or an unfinished grader gives an episode."""

from libra.core.ids import Ending


def cutting_limit(turn_end: int, max_model_len: int) -> Ending:
    """Return which limit truncated a turn: the context length or the per-turn token limit.

    Args:
        turn_end: The token position in the context at which the turn ends.
    """
    return Ending.CONTEXT if turn_end >= max_model_len else Ending.TOKENS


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
    return reward.ending if isinstance(reward, _Graded) else ""

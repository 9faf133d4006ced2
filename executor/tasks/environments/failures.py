"""Describes why an episode ended early: an exception as a `Failure`, a truncated turn or an unfinished grader."""

import traceback
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from executor.system.launchers.base import NodeLost
from executor.tasks.environments.faults import (
    DECLARED,
    FRAMEWORK_LIMITS,
    REFUSED,
    UNKNOWN,
    fault_kind_of,
)
from executor.tasks.environments.lifetime import fault_of
from executor.tasks.outcomes import Cause, Failure
from libra.core.errors import UserError
from libra.core.ids import Ending
from libra.system.secrets import without_secrets

_MAX_TRACEBACK_CHARACTERS: Final = 4000
UNREPEATABLE: Final = Failure(
    "a failure interrupted the episode, and its replay took another course",
    DECLARED,
    cause=Cause.MACHINE,
    ending=Ending.INTERRUPTED,
)


def failure_of(error: BaseException, stage: str) -> Failure:
    """Convert an exception at an episode's `stage` to a `Failure`. Re-raise a cancellation of the current task."""
    message = fault_of(error)
    if any(isinstance(each, NodeLost) for each in _wrapped(error)):
        return Failure(message, DECLARED, stage, Cause.MACHINE, ending=Ending.NODE_LOST)
    lines = (
        getattr(error, "traceback", "") if isinstance(error, UserError) else traceback.format_exception(error)
    )
    shown = without_secrets("".join(lines))[-_MAX_TRACEBACK_CHARACTERS:].encode(errors="replace").decode()
    causes = (getattr(each, "outage_limit_s", None) for each in _wrapped(error))
    own_limit_s = next((each for each in causes if each is not None), None)
    return Failure(message, fault_kind_of(error), stage, traceback=shown.rstrip(), outage_limit_s=own_limit_s)


def at_limit(failure: Failure, *, full: str, is_cut_off: bool, is_unparsable: bool) -> Failure:
    """Return `failure`, annotated with any limit that the model had hit before it, such as on tokens or turns.

    If Libra or an agent's framework enforced that limit, the model is known to be the cause.

    Args:
        full: The limit that denied the episode another turn, `context` or `calls`, or "".
        is_cut_off: Whether a token limit truncated the last response.
        is_unparsable: Whether the last response has a malformed tool call.
    """
    kind = failure.kind
    if full and kind in (REFUSED, UNKNOWN, *FRAMEWORK_LIMITS.values()):
        return replace(failure, limit=full, cause=Cause.MODEL)
    if kind in (Ending.TURNS, Ending.TIME, Ending.BROKE_GRADER):
        limit = kind
    else:
        limit = full or (Ending.TOKENS if is_cut_off else Ending.TOOL_CALL if is_unparsable else "")
    if kind in FRAMEWORK_LIMITS.values():
        return replace(failure, limit=str(limit or kind), cause=Cause.MODEL)
    return replace(failure, limit=str(limit))


def is_quoted(unparsed: str, answer: str) -> bool:
    """Return whether `unparsed`, a text that failed to parse as JSON, occurs in the model's `answer`."""
    return bool(unparsed.strip()) and unparsed.strip() in answer


def _wrapped(error: BaseException | None) -> Iterator[UserError]:
    while isinstance(error, UserError):
        yield error
        error = error.__cause__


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

"""Decides who caused an episode's failure, for every kind of environment.

A failure that the model's actions cause is scored, so that failing never pays. Any other failure leaves the episode
out of training. Most failures show their cause (`blamed_limit`). Those that a model and a machine can both cause,
such as a dead container, are decided by experiment (`is_caused_by_actions`).
"""

from collections.abc import Awaitable, Callable

from executor.tasks.environments._faults import FILES, INFRASTRUCTURE, REFUSED, UNKNOWN
from executor.tasks.tools.queueing import queued
from libra.core._endings import Ending


def is_machine_fault(fault_kind: str) -> bool:
    """Return whether a fault of this kind says nothing about the model's answers."""
    return fault_kind in ("", INFRASTRUCTURE, FILES)


def blamed_limit(fault_kind: str, *, refused_for: str, is_cut_off: bool, is_unparsable: bool) -> str:
    """Return the limit that explains a fault, or "" if the episode is to be dropped.

    Args:
        fault_kind: The result of `_faults.kind_of`, or an agent's `fault_kind`.
        refused_for: The limit for which the episode got no further turn, if any.
        is_cut_off: Whether a token limit cut off its last answer.
        is_unparsable: Whether its last answer has a malformed tool call.
    """
    if is_machine_fault(fault_kind):
        return ""
    if refused_for or fault_kind == REFUSED:  # A template may refuse a malformed call that is sent back.
        return refused_for or "tool_call" * is_unparsable
    if fault_kind in (Ending.TURNS, Ending.TIME, Ending.BROKE_GRADER):
        return fault_kind
    if is_cut_off:
        return "tokens"
    return "tool_call" if is_unparsable else "" if fault_kind == UNKNOWN else fault_kind


async def is_caused_by_actions(
    *, fails_without: Callable[[], Awaitable[bool]], fails_with: Callable[[], Awaitable[bool]]
) -> bool:
    """Return whether a failure is absent without the model's actions, and recurs when they are replayed.

    The first trial rules out a lasting fault of the machine or the task. The second rules out a passing one, such as
    a kill from outside. They count against no time limit of the episode, so each needs its own.

    Args:
        fails_without: Starts the episode afresh without the actions, and returns whether the failure occurs.
        fails_with: Does the same with the actions.
    """
    with queued():
        return not await fails_without() and await fails_with()

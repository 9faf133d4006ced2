"""Attribution of an episode's failure to the model or the infrastructure, for all environments.

A failure caused by the model's actions is scored, so that failing never pays off. Any other failure excludes
the episode from training. Most failures reveal their cause (`blamed_limit`). Ambiguous ones, such as a dead
container, are decided by replaying the episode (`is_caused_by_actions`).
"""

from collections.abc import Awaitable, Callable

from executor.tasks.environments._faults import FILES, INFRASTRUCTURE, REFUSED, UNKNOWN
from executor.tasks.tools.queueing import queued
from libra.core._endings import Ending


def is_machine_fault(fault_kind: str) -> bool:
    """Return whether this kind of failure is an infrastructure problem, unrelated to the model's output."""
    return fault_kind in ("", INFRASTRUCTURE, FILES)


def blamed_limit(fault_kind: str, *, refused_for: str, is_cut_off: bool, is_unparsable: bool) -> str:
    """Return the limit, such as "tokens" or "turns", that explains an episode's failure.

    Args:
        fault_kind: The result of `_faults.kind_of`, or an agent's `fault_kind`.
        refused_for: The limit that denied the episode another turn, if any.
        is_cut_off: Whether a token limit truncated the last response.
        is_unparsable: Whether the last response has a malformed tool call.

    Returns:
        "" if the model is not to blame and the episode should be dropped.
    """
    if is_machine_fault(fault_kind):
        return ""
    # A chat template may reject a malformed tool call that is sent back in the history.
    if refused_for or fault_kind == REFUSED:
        return refused_for or "tool_call" * is_unparsable
    if fault_kind in (Ending.TURNS, Ending.TIME, Ending.BROKE_GRADER):
        return fault_kind
    if is_cut_off:
        return "tokens"
    return "tool_call" if is_unparsable else "" if fault_kind == UNKNOWN else fault_kind


async def is_caused_by_actions(
    *, fails_without: Callable[[], Awaitable[bool]], fails_with: Callable[[], Awaitable[bool]]
) -> bool:
    """Return whether a failure is absent without the model's actions and recurs when they are replayed.

    The first trial rules out a persistent fault of the machine or the task. The second rules out a transient
    fault, such as an external kill. The episode's time limits are paused, so each trial needs its own.

    Args:
        fails_without: Restarts the episode without the actions, and returns whether the failure occurs.
        fails_with: Does the same with the actions.
    """
    with queued():
        return not await fails_without() and await fails_with()

"""Attribution of an episode's failure to the model or the infrastructure, for all environments.

If the model's actions caused the failure, the episode is still scored, so that the model cannot avoid a low
reward by failing. Otherwise, the episode is excluded from training. Most failures reveal their cause
(`blamed_limit`). Ambiguous ones, such as a dead container, are decided by replaying the episode
(`is_caused_by_actions`).
"""

from collections.abc import Awaitable, Callable

from executor.tasks.environments._faults import FILES, INFRASTRUCTURE, REFUSED, UNKNOWN
from executor.tasks.tools.queueing import queued
from libra.core._endings import Ending


def is_machine_fault(fault_kind: str) -> bool:
    """Return whether this kind of failure is blamed on the infrastructure rather than the model."""
    return fault_kind in ("", INFRASTRUCTURE, FILES)


def blamed_limit(fault_kind: str, *, refused_for: str, is_cut_off: bool, is_unparsable: bool) -> str:
    """Return the model-caused reason for an episode's failure, such as "tokens", "turns" or "tool_call".

    Args:
        fault_kind: The exception's category, from `_faults.kind_of` or from an external agent.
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
    """Return whether the model's actions caused a failure, by rerunning the episode without and with them.

    The failure must be absent without the actions, which rules out a broken machine or task. It must recur
    with them, which rules out a transient fault such as an external kill. The episode's timeouts are paused
    meanwhile, so each callback must enforce its own timeout.

    Args:
        fails_without: Restarts the episode without the actions, and returns whether the failure occurs.
        fails_with: Does the same with the actions.
    """
    with queued():
        return not await fails_without() and await fails_with()

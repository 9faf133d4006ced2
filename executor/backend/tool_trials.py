"""Decides what becomes of an episode in which the model has seen a tool's error.

It is trained on unless the tool was down. The call is never repeated, so only fresh calls can show that the tool is
back. While no other episode is running, one waiting group after another is therefore sampled again.
"""

from collections.abc import Callable

from executor.backend.outages import now_s
from executor.backend.tool_evidence import Tool, ToolUse
from executor.backend.trials import MAX_DELAY_S, NUM_SCOUTS, Trials, given_up
from executor.tasks.environments.faults import INFRASTRUCTURE
from executor.tasks.outcomes import Failure


async def judge_tool_error(
    trials: Trials, tool: Tool, use: ToolUse, is_wanted: Callable[[], bool]
) -> Failure | None:
    """Wait until it is known whether a tool was down during a failed call. If so, return the episode's failure.

    Args:
        is_wanted: Returns false once the episode has been dropped.

    Raises:
        OutageError: If the tool stays down.
    """
    assert use.failure is not None
    failure, caller = use.failure, use.caller
    short_s, long_s = trials.doubt_s(failure, is_likely_outage=False), trials.doubt_s(failure)
    with trials.waiting(failure) as wait:
        while tool.decide(use) is None and is_wanted():
            streak, looks_down = tool.streak, tool.looks_down(use)
            is_widespread = len(streak.groups) > 1 or failure.kind == INFRASTRUCTURE
            is_scout = bool(streak.scouts) and caller.started > streak.scouts[-1]
            if streak is use.streak and is_widespread and is_scout:
                trials.outages.require_not_over(failure, streak.began_s)
            if not trials.num_running(caller.source):
                earlier = tool.given_up_before(caller, trials.version())
                was_up = earlier is not None and streak.after > earlier
                if not looks_down and (was_up or tool.is_usual(use.error)):
                    tool.settle(use, was_down=False)
                    break
                if wait.waited_s >= short_s and now_s() >= streak.next_scout_s:
                    streak.next_scout_s = now_s() + min(MAX_DELAY_S, long_s)
                    has_lasted = earlier is not None and now_s() - streak.began_s >= long_s
                    return trials.give_up(tool, failure, drops=has_lasted and not is_widespread)
            await wait.pause(is_likely_outage=looks_down)
    return _after_outage(tool, use, failure) if use.was_down else None


def _after_outage(tool: Tool, use: ToolUse, failure: Failure) -> Failure | None:
    """Return the failure of an episode whose call met an outage, or None if its own group caused the errors."""
    group_id = use.caller.group_id
    if tool.num_outages[group_id] and tool.groups_around(use) == {group_id}:
        return None
    tool.num_outages[group_id] += 1
    # A limit on the repeats lets `max_failure_rate` stop a run whose tool only ever works for a moment.
    return given_up(failure, drops=tool.num_outages[group_id] > NUM_SCOUTS)

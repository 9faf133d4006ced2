"""Derives the use of a job's slots from the tool calls and rewards that are in flight."""

from libra.core.ids import TrajectoryId
from libra.core.views import SlotUsage


class SlotCounts:
    """The limits of `ControllerConfig`, and what is needed to count against them.

    Attributes:
        scoring: The trajectories whose last turn has ended, and whose reward is being computed.
    """

    __slots__ = ("reward_limit", "rewards_are_calls", "scoring", "tool_limit")

    def __init__(
        self, tool_limit: int | None = None, reward_limit: int | None = None, rewards_are_calls: bool = False
    ) -> None:
        self.tool_limit = tool_limit
        self.reward_limit = reward_limit
        self.rewards_are_calls = rewards_are_calls
        self.scoring: set[TrajectoryId] = set()

    def of_tools(self, num_in_tool: int) -> SlotUsage:
        """Return the use of the tools' slots. num_in_tool: the trajectories in a tool call or a reward."""
        return _usage(
            self.tool_limit, num_in_tool if self.rewards_are_calls else num_in_tool - len(self.scoring)
        )

    def of_rewards(self, num_in_tool: int) -> SlotUsage:
        """Return the use of the rewards' slots."""
        return (
            self.of_tools(num_in_tool)
            if self.rewards_are_calls
            else _usage(self.reward_limit, len(self.scoring))
        )


def _usage(limit: int | None, num_in_flight: int) -> SlotUsage:
    num_busy = num_in_flight if limit is None else min(limit, num_in_flight)
    return SlotUsage(limit, num_busy, num_in_flight - num_busy)

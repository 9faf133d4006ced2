"""Accounting of in-flight tool calls and reward computations against a job's concurrency limits."""

from libra.core.ids import TrajectoryId
from libra.core.views import SlotUsage


class SlotCounts:
    """A tracker of tool calls and reward computations against their concurrency limits.

    The limits come from `ControllerConfig`.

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
        """Return the concurrency limit for tool calls, and how many are running and queued.

        Args:
            num_in_tool: The number of trajectories in a tool call or a reward computation.
        """
        return _usage(
            self.tool_limit, num_in_tool if self.rewards_are_calls else num_in_tool - len(self.scoring)
        )

    def of_rewards(self, num_in_tool: int) -> SlotUsage:
        """Return the concurrency limit for reward computations, and how many are running and queued.

        Args:
            num_in_tool: The number of trajectories in a tool call or a reward computation.
        """
        return (
            self.of_tools(num_in_tool)
            if self.rewards_are_calls
            else _usage(self.reward_limit, len(self.scoring))
        )


def _usage(limit: int | None, num_in_flight: int) -> SlotUsage:
    num_busy = num_in_flight if limit is None else min(limit, num_in_flight)
    return SlotUsage(limit, num_busy, num_in_flight - num_busy)

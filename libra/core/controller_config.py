"""What the controller itself has to know of a run."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ControllerConfig:
    """What the controller itself has to know.

    training: trajectories are consumed by a trainer. total_steps: the run ends after this train step.
    max_head_offpolicyness: the bound of invariant I5. debug: recount all totals after every step, and watch that no
    policy writes to its view (I10). max_environments: the limit of I12; 0 without `start_ahead`.
    tool_slots, reward_slots: how many tool calls and rewards run at once; None for no limit. rewards_are_calls:
    rewards take the tool calls' slots.
    """

    training: bool
    total_steps: int
    max_head_offpolicyness: int
    debug: bool = False
    max_environments: int = 0
    tool_slots: int | None = None
    reward_slots: int | None = None
    rewards_are_calls: bool = False

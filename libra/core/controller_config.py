"""The settings that the controller itself needs, as opposed to its scheduling policies."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ControllerConfig:
    """The settings that the controller itself needs, as opposed to its scheduling policies.

    Attributes:
        training: Whether a trainer consumes the trajectories.
        total_steps: The train step after which the run ends.
        max_head_offpolicyness: The staleness bound (invariant I5).
        debug: Verify all counters after every event, and check that no policy modifies its view (I10).
        max_environments: The limit on active plus prewarmed environments (I12), or 0 if prewarming is off.
        tool_slots, reward_slots: The limits on concurrent tool calls and reward computations. None means
            unlimited.
        rewards_are_calls: Whether reward computations count against `tool_slots`.
        sources: If the job has several data sources, each one's name, share and limit on trajectories in flight
            (I13).
    """

    training: bool
    total_steps: int
    max_head_offpolicyness: int
    debug: bool = False
    max_environments: int = 0
    tool_slots: int | None = None
    reward_slots: int | None = None
    rewards_are_calls: bool = False
    sources: tuple[tuple[str, float, int | None], ...] = ()

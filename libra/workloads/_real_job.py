"""What a real job's episodes wait for outside the GPUs, as the simulator and the planner need to know it."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class EpisodeSlots:
    """How many tool calls and rewards run at once. The others wait in their order."""

    calls: int | None = None
    """Tool calls at once in the whole job."""
    calls_per_node: int | None = None
    """Tool calls at once on each node. A group's episodes share a node."""
    calls_per_s: float | None = None
    """Tool calls that may begin in a second."""
    rewards: int | None = None
    """Rewards at once, if they have slots of their own."""
    rewards_are_calls: bool = False
    """A reward takes a tool call's slot, as hidden tests do."""
    limits_starts: bool = False
    """Sandboxes start in as many further slots as the calls have."""

    def __post_init__(self) -> None:
        for name in ("calls", "calls_per_node", "calls_per_s", "rewards"):
            value = getattr(self, name)
            if value is not None and not value > 0:
                raise ValueError(f"{name} must be positive, or null for no limit, got {value}")
        if self.rewards_are_calls and self.rewards is not None:
            raise ValueError(f"rewards is {self.rewards}, but rewards_are_calls is true; keep one of them")
        for name in ("rewards_are_calls", "limits_starts"):
            if getattr(self, name) and self.calls is None and self.calls_per_node is None:
                raise ValueError(f"{name} has no effect without a limit; set calls or calls_per_node")

    def num_calls(self, num_nodes: int) -> int | None:
        """Return how many calls run at once on so many nodes, or None for no limit."""
        on_nodes = None if self.calls_per_node is None else self.calls_per_node * num_nodes
        return min((each for each in (self.calls, on_nodes) if each is not None), default=None)

    def may_bind(self, in_flight: int) -> bool:
        """Return whether any of `in_flight` concurrent trajectories could have to wait for a slot."""
        limits = (self.calls, self.calls_per_node, self.rewards)
        return self.calls_per_s is not None or any(each is not None and each < in_flight for each in limits)

    def num_starts(self, num_nodes: int) -> int | None:
        """Return how many sandboxes start at once. Those of nodes do not count against the whole job's limit."""
        if not self.limits_starts:
            return None
        return self.calls if self.calls_per_node is None else self.calls_per_node * num_nodes


@dataclass(frozen=True, slots=True)
class EvaluationLoad:
    """A real job's evaluations. Their episodes have the lengths and tools of the workload's first ones."""

    num_tasks: int = 1
    """Tasks of each evaluation."""
    n_samples: int = 1
    """Episodes of each task."""
    interval_steps: int = 0
    """Train steps between evaluations, besides the first and the last; 0 means none."""
    max_turn_tokens: int | None = None
    """Output tokens of one turn; null means those of training."""

    def __post_init__(self) -> None:
        for name, least in (
            ("num_tasks", 1),
            ("n_samples", 1),
            ("interval_steps", 0),
            ("max_turn_tokens", 1),
        ):
            value = getattr(self, name)
            if value is not None and value < least:
                raise ValueError(f"{name} must be at least {least}, got {value}")

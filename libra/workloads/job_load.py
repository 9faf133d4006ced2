"""A training job's tool concurrency limits and evaluation load, for the simulator and planner."""

from dataclasses import dataclass

from libra.core.ranges import at_least


@dataclass(frozen=True, slots=True)
class EpisodeSlots:
    """Concurrency limits for tool calls and reward computations. Excess calls wait in FIFO order."""

    calls: int | None = None
    """Maximum concurrent tool calls in the whole job."""
    calls_per_node: int | None = None
    """Maximum concurrent tool calls on each node. A group's episodes run on the same node."""
    calls_per_s: float | None = None
    """Maximum tool calls started per second."""
    rewards: int | None = None
    """Maximum concurrent reward computations, if they are limited separately from tool calls."""
    rewards_are_calls: bool = False
    """Whether reward computations count against the tool call limit, as hidden tests do."""
    limits_starts: bool = False
    """Whether concurrent sandbox starts have a separate limit, equal to the tool call limit."""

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
        """Return the maximum concurrent tool calls on `num_nodes` nodes, or None if unlimited."""
        on_nodes = None if self.calls_per_node is None else self.calls_per_node * num_nodes
        return min((each for each in (self.calls, on_nodes) if each is not None), default=None)

    def may_bind(self, in_flight: int) -> bool:
        """Return whether any of `in_flight` concurrent trajectories could have to wait for a slot."""
        limits = (self.calls, self.calls_per_node, self.rewards)
        return self.calls_per_s is not None or any(each is not None and each < in_flight for each in limits)

    def num_starts(self, num_nodes: int) -> int | None:
        """Return how many sandboxes may start at once on `num_nodes` nodes, or None if unlimited.

        The per-node tool call limit applies if it is set, and otherwise the job-wide one. The two limits are
        never combined.
        """
        if not self.limits_starts:
            return None
        return self.calls if self.calls_per_node is None else self.calls_per_node * num_nodes


@dataclass(frozen=True, slots=True)
class EvaluationLoad:
    """The size and frequency of a training job's evaluations.

    Evaluation episodes reuse the lengths and tool calls of the workload's first trajectories.
    """

    num_tasks: int = 1
    """Number of tasks per evaluation."""
    n_samples: int = 1
    """Number of episodes per task."""
    interval_steps: int = 0
    """Train steps between periodic evaluations; 0 means only the initial and final evaluations."""
    max_turn_tokens: int | None = None
    """Maximum output tokens per turn; null uses the training limit."""

    def __post_init__(self) -> None:
        at_least(self, 1, "num_tasks", "n_samples", "max_turn_tokens")
        at_least(self, 0, "interval_steps")

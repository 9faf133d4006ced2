"""Classifies the tool results of live trajectories, and builds a history of the finished ones.

The history is computed from the controller's events. Learning policies and the writer of the history file
each keep an instance, so they see the same data. Memory is bounded by the trajectories in flight, since
dropped ones are purged periodically.

A tool result's class, or "causal state", is its tool name, output size and status. Exit codes decide the status
(`ToolStatus`), so the word "error" in a successful result is not a failure. For ablations, a disabled component is
`ANY` in every state.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from libra.core import events as ev
from libra.core.ids import NextStep, PromptId, ToolStatus, TrajectoryId
from libra.core.views import ClusterView

_PURGE_EVERY: Final = 256
"""The number of finished trajectories between purges of dropped ones. A purge scans every tracked trajectory."""

ANY: Final = "*"
"""The wildcard value for a disabled component (tool, size or status) of a tool result's state."""

CHARACTERS_PER_TOKEN: Final = 4.0
"""A rule of thumb for English text and code, used to convert limits given in characters (as in data card D1)."""


class ToolReturn(NamedTuple):
    """One tool result within a trajectory.

    Attributes:
        payload_tokens: The length of the tool's output.
        output_tokens: The tokens that the model had generated so far, over all turns.
    """

    tool: str
    status: ToolStatus
    payload_tokens: int
    output_tokens: int


class CompletedTrajectory(NamedTuple):
    """The lengths and tool results of a finished trajectory, from which length predictors learn.

    Attributes:
        prompt_tokens: The length of the first prompt.
        output_tokens: The total generated tokens, at least the `output_tokens` of every tool result.
    """

    prompt_id: PromptId
    prompt_tokens: int
    output_tokens: int
    returns: tuple[ToolReturn, ...]


class Live:
    """The prompt length and tool results so far of a trajectory in flight."""

    __slots__ = ("output_tokens", "prompt_id", "prompt_tokens", "returns")

    def __init__(self, prompt_id: PromptId, prompt_tokens: int) -> None:
        self.prompt_id = prompt_id
        self.prompt_tokens = prompt_tokens
        self.output_tokens = 0  # Set when the last turn finishes.
        self.returns: list[ToolReturn] = []


class Histories:
    """Collects each live trajectory's tool results from events, and returns its history when it finishes."""

    __slots__ = ("_live", "_num_until_sweep")

    def __init__(self) -> None:
        self._live: dict[TrajectoryId, Live] = {}
        self._num_until_sweep = _PURGE_EVERY

    def __len__(self) -> int:
        return len(self._live)

    def of(self, trajectory_id: TrajectoryId) -> Live | None:
        """Return the history so far of a trajectory in flight, or None if it is not tracked."""
        return self._live.get(trajectory_id)

    def on_event(self, event: ev.Event, view: ClusterView) -> CompletedTrajectory | None:
        """Process an event, and return the history of the trajectory that it finishes, if any.

        The view must already reflect the event.
        """
        match event:
            case ev.TurnFinished():
                if event.next_step is not NextStep.TOOL:
                    live = self._live.get(event.trajectory_id)
                    trajectory = view.trajectories.get(event.trajectory_id)
                    if live is not None and trajectory is not None:
                        live.output_tokens = trajectory.output_tokens
            case ev.ToolReturned():
                live = self._live.get(event.trajectory_id)
                trajectory = view.trajectories.get(event.trajectory_id)
                if live is not None and trajectory is not None:
                    live.returns.append(
                        ToolReturn(
                            event.tool_name, event.status, event.payload_tokens, trajectory.output_tokens
                        )
                    )
            case ev.TrajectoryStarted():
                trajectory = view.trajectories.get(event.trajectory_id)
                if trajectory is not None:
                    self._live[event.trajectory_id] = Live(trajectory.prompt_id, trajectory.prompt_tokens)
            case ev.TrajectoryFinished():
                return self._finished(event.trajectory_id, view)
            case _:
                pass
        return None

    def _finished(self, trajectory_id: TrajectoryId, view: ClusterView) -> CompletedTrajectory | None:
        live = self._live.pop(trajectory_id, None)
        self._num_until_sweep -= 1
        if not self._num_until_sweep:
            self._num_until_sweep = _PURGE_EVERY
            for gone in [known for known in self._live if known not in view.trajectories]:
                del self._live[gone]
        if live is None or not live.output_tokens:
            return None
        return CompletedTrajectory(
            live.prompt_id, live.prompt_tokens, live.output_tokens, tuple(live.returns)
        )


class CausalState(NamedTuple):
    """The category of a tool result, used to predict remaining length. Any field may be the wildcard `ANY`.

    Attributes:
        payload: The output size: small, medium or large.
        status: The outcome: success, failure or timeout.
    """

    tool: str
    payload: str
    status: str


@dataclass(frozen=True, slots=True)
class SignalConfig:
    """The settings for classifying tool results by tool, outcome and output size.

    An output of up to `small_tokens` is small, up to `large_tokens` medium, and otherwise large. The flags
    `tool`, `outcome` and `payload` each enable one component.
    """

    small_tokens: float = 500
    large_tokens: float = 5000
    tool: bool = True
    outcome: bool = True
    payload: bool = True

    def __post_init__(self) -> None:
        if not 0 <= self.small_tokens <= self.large_tokens:
            raise ValueError(
                f"payload limits must increase: 0 <= small <= large, got small_tokens={self.small_tokens}, "
                f"large_tokens={self.large_tokens}"
            )


class Signals:
    """Classifies tool results by tool, output size and status. Equal categories share one object."""

    def __init__(self, config: SignalConfig) -> None:
        self._config = config
        self._known: dict[tuple[str, str, str], CausalState] = {}

    def state(self, tool: str, status: ToolStatus | str, payload_tokens: int) -> CausalState:
        """Return the category (tool, size class, status) of a tool result with `payload_tokens` >= 0."""
        config = self._config
        if not config.payload:
            size = ANY
        elif payload_tokens <= config.small_tokens:
            size = "small"
        elif payload_tokens <= config.large_tokens:
            size = "medium"
        else:
            size = "large"
        key = (tool if config.tool else ANY, size, str(status) if config.outcome else ANY)
        known = self._known.get(key)
        if known is None:
            known = self._known[key] = CausalState(*key)
        return known

"""What a tool call ends with. A call that fails or runs out of time is a result like any other."""

from dataclasses import dataclass, field

from libra.core.errors import UserError
from libra.core.ids import ToolStatus


class EnvironmentFailed(UserError):
    """A fault that is not the model's, such as a service that is down. The episode is dropped and gets no reward."""


@dataclass(frozen=True, slots=True)
class ToolResult:
    """status: decided by the exit code and the clock, never by words of the output.

    payload: what the model is shown. latency_s: from the call to its end, waiting for a free place included.
    exit_code: of the tool's process, 128 + N where signal N ended it; None after a timeout or without a process.
    waited_s: the part of the latency spent waiting for a free slot. parts: the payload of each call, if a turn made
    several.
    """

    status: ToolStatus
    payload: str
    latency_s: float
    exit_code: int | None = None
    waited_s: float = field(default=0.0, compare=False)
    parts: tuple[str, ...] = ()

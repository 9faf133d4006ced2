"""The result of a tool call. Failures and timeouts are ordinary results, not exceptions."""

from dataclasses import dataclass, field

from libra.core.errors import UserError
from libra.core.ids import ToolStatus


class EnvironmentFailed(UserError):
    """An environment failure not caused by the model, such as an outage. The episode is dropped unscored."""


@dataclass(frozen=True, slots=True)
class ToolResult:
    """The outcome of a tool call.

    Attributes:
        status: Determined by the exit code and the timeout, never by the output.
        payload: The text shown to the model.
        latency_s: The call's duration, including queueing.
        exit_code: The process's exit code, 128 + N for signal N, or None after a timeout or without a
            process.
        waited_s: The part of the latency spent waiting for a free slot.
        parts: Each call's payload, if the turn made several calls.
    """

    status: ToolStatus
    payload: str
    latency_s: float
    exit_code: int | None = None
    waited_s: float = field(default=0.0, compare=False)
    parts: tuple[str, ...] = ()

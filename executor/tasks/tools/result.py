"""The result of a tool call. Failures and timeouts are ordinary results, not exceptions."""

from dataclasses import dataclass, field
from typing import Self

from libra.core.errors import UserError
from libra.core.ids import ToolStatus


class EnvironmentFailed(UserError):
    """An environment failure not caused by the model. If a retry does not help, the episode is dropped unscored."""


class CallFailed(EnvironmentFailed):
    """Libra's report of a failed call of an environment, a reward function or an agent, whatever its cause.

    Attributes:
        fault_kind: Its category, from `executor.tasks.environments.faults`.
        traceback: That of the original exception, which may come from another process.
    """

    fault_kind = "unknown"
    traceback = ""

    def of_kind(self, fault_kind: str) -> Self:
        """Set the category, and return the error."""
        self.fault_kind = fault_kind
        return self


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

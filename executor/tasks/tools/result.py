"""The result of a tool call, and the errors of environments. A failed or timed-out tool is an ordinary result."""

from dataclasses import dataclass, field
from typing import Self

from libra.core.errors import UserError
from libra.core.ids import ToolStatus


class EnvironmentFailed(UserError):
    """An environment failure not caused by the model. If a retry does not help, the episode is dropped unscored."""


class CallFailed(EnvironmentFailed):
    """The error that Libra raises when a call to an environment, reward function or agent fails for any reason.

    Attributes:
        fault_kind: The failure's category, from `executor.tasks.environments.faults`.
        traceback: The original exception's traceback, which may come from another process.
    """

    fault_kind = "unknown"
    traceback = ""

    def of_kind(self, fault_kind: str) -> Self:
        """Set the error's failure category, and return the error for chaining."""
        self.fault_kind = fault_kind
        return self


@dataclass(frozen=True, slots=True)
class ToolResult:
    """The outcome of a tool call.

    Attributes:
        status: For a program, determined by its exit code and its limits, not by the text that it prints.
        payload: The text shown to the model.
        latency_s: The call's duration, including queueing.
        exit_code: The process's exit code, 128 + N for signal N, or None after a timeout or without a
            process.
        waited_s: The part of the latency spent queued behind a concurrency limit.
        parts: Each call's payload, if the turn made several calls.
        error: The exception or timeout that kept the tool from returning a result of its own, if any.
    """

    status: ToolStatus
    payload: str
    latency_s: float
    exit_code: int | None = None
    waited_s: float = field(default=0.0, compare=False)
    parts: tuple[str, ...] = ()
    error: Exception | None = field(default=None, compare=False, repr=False)

"""Exceptions for engine failures, which replace all exceptions of the HTTP library.

An `EngineError` message is one line, and usually begins with the engine's address or the replica's name.
"""

from libra.core.errors import UserError


class EngineError(Exception):
    """The base class for failed requests to an engine."""


class EngineUnreachable(EngineError):
    """The connection to the engine failed or was dropped."""


class EngineTimeout(EngineError):
    """The engine did not respond in time."""


class RequestRefused(EngineError):
    """The engine returned an error or an unusable response, with the HTTP code in `status`."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


class PromptTooLong(RequestRefused):
    """The engine rejected a request because it does not fit in the model's context."""


class FeatureMissing(EngineError):
    """The engine lacks a required endpoint. The message says which, and how to enable it."""


class LoadFailed(EngineError):
    """An engine's weight update failed.

    Attributes:
        torn: Whether the weights may be partly replaced, so the engine must not serve. Otherwise the old
            weights are intact.
        late: Whether the failure was a timeout.
    """

    def __init__(self, message: str, torn: bool, late: bool) -> None:
        super().__init__(message)
        self.torn = torn
        self.late = late


class EngineStartError(UserError):
    """An engine failed to start.

    The message's first line gives the engine and the reason. Any available log tail follows.
    """

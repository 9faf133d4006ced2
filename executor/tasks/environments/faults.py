"""Classification of exceptions by likely cause: infrastructure, a stall, a rejected request or an agent's limit.

docs/reference/rewards.md says how each kind is handled. This module uses only the standard library, because the
processes of agents and reward functions load it by file path. Exception classes are matched by name, so no API
client or agent framework has to be installed.
"""

import errno
import re
from collections.abc import Iterator
from typing import Any

INFRASTRUCTURE = "infrastructure"
"""The failure kind for a service that is unreachable or overloaded, or a machine that is out of resources."""
DECLARED = "declared"
"""The failure kind for `EnvironmentFailed`, with which an environment takes the blame."""
STALLED = "stalled"
"""The failure kind for a timeout, a killed process or a server's internal error."""
REFUSED = "refused"
"""The failure kind for a request that a server rejected because of its content or size."""
UNKNOWN = "unknown"

FRAMEWORK_LIMITS = {
    "MaxTurnsExceeded": "turns",  # OpenAI Agents SDK
    "GraphRecursionError": "turns",  # LangGraph
    "UsageLimitExceeded": "turns",  # Pydantic AI
    "LimitsExceeded": "turns",  # mini-swe-agent
    "AgentMaxStepsError": "turns",  # smolagents
    "ModelBehaviorError": "tool_call",  # OpenAI Agents SDK
    "OutputParserException": "tool_call",  # LangChain
    "UnexpectedModelBehavior": "tool_call",  # Pydantic AI
    "LengthFinishReasonError": "tokens",  # openai
}
_NAMES = {
    INFRASTRUCTURE: re.compile(r"Connect|Disconnect|RateLimit|Unavailable|Infra|^gaierror$"),
    STALLED: re.compile(r"Timeout|InternalServer"),
    DECLARED: re.compile(r"^(UserError|EnvironmentFailed)$"),
}
_MACHINE_FAULTS = frozenset(
    (errno.EAGAIN, errno.EDQUOT, errno.EIO, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC)
)
_NETWORK_FAULTS = frozenset((errno.EHOSTUNREACH, errno.ENETUNREACH))
_REFUSED_STATUSES, _BUSY_STATUSES = (400, 413), (429, 502, 503, 504)
_MAX_CHAIN = 32


def kind_of(error: BaseException) -> str:
    """Classify an exception by its likely cause.

    In an exception chain or group, the outermost recognized exception decides.

    Returns:
        `INFRASTRUCTURE`, `DECLARED`, `STALLED`, `REFUSED`, `UNKNOWN`, or the limit that an agent framework reported,
        such as "turns".
    """
    return next((kind for each in _chain(error) if (kind := _own_kind(each)) != UNKNOWN), UNKNOWN)


def fault_kind_of(error: BaseException) -> str:
    """Return an error's failure category, such as INFRASTRUCTURE.

    An error from another process carries its category in `fault_kind`. `kind_of` classifies the rest.
    """
    return getattr(error, "fault_kind", None) or kind_of(error)


def is_machine_fault(error: BaseException) -> bool:
    """Return whether an exception says that this machine lacks a resource, such as disk space or file descriptors."""
    return any(isinstance(each, OSError) and each.errno in _MACHINE_FAULTS for each in _chain(error))


def _own_kind(error: BaseException) -> str:
    if status := _http_status(error):
        if status in _BUSY_STATUSES:
            return INFRASTRUCTURE
        return REFUSED if status in _REFUSED_STATUSES else STALLED if status >= 500 else UNKNOWN
    if isinstance(error, OSError) and error.errno in _MACHINE_FAULTS | _NETWORK_FAULTS:
        return INFRASTRUCTURE
    for name in (parent.__name__ for parent in type(error).__mro__):
        named = (kind for kind, names in _NAMES.items() if names.search(name))
        if kind := FRAMEWORK_LIMITS.get(name) or next(named, ""):
            return kind
    return UNKNOWN


def kind_in_agent(error: BaseException) -> str:
    """Return the failure category of an exception that terminated an external agent program.

    Such an agent runs the model's commands itself, so the model may cause timeouts and file errors.

    Returns:
        "time" for a command that timed out, "broke_grader" for a missing or locked file, and otherwise the
            result of `kind_of`.
    """
    for each in _chain(error):
        if type(each).__name__ == "TimeoutExpired":
            return "time"
        if isinstance(each, FileNotFoundError | PermissionError | NotADirectoryError | IsADirectoryError):
            return "broke_grader"
        if _own_kind(each) != UNKNOWN:
            break
    return kind_of(error)


def unparsed_text(error: BaseException) -> str:
    """Return the text that a `JSONDecodeError` in the exception chain failed to parse, or ""."""
    return next((text for each in _chain(error) if isinstance(text := getattr(each, "doc", None), str)), "")


def _chain(error: BaseException) -> Iterator[BaseException]:
    waiting = [error]
    for _ in range(_MAX_CHAIN):
        if not waiting:
            return
        yield (each := waiting.pop(0))
        waiting += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        waiting += filter(None, [each.__cause__ or (None if each.__suppress_context__ else each.__context__)])


def _http_status(error: BaseException) -> int:
    """Return the exception's HTTP error status, or 0 if it has none.

    The OpenAI, Anthropic, httpx, requests, aiohttp and urllib clients store the status in different
    attributes.
    """
    for holder, name in (
        (error, "status_code"),
        (_attribute(error, "response"), "status_code"),
        (error, "status"),
    ):
        if type(status := _attribute(holder, name)) is int and 400 <= status < 600:
            return status
    return 0


def _attribute(holder: object, name: str) -> Any:
    try:
        return getattr(holder, name, None)
    except Exception:  # The attribute may be a property that raises.
        return None

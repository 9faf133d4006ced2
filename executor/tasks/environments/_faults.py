"""Classification of exceptions by whether the model may have caused them.

docs/reference/rewards.md gives the rule. This module uses only the standard library, because the process that
forks external agents loads it by file path. Exception classes are matched by name, so no API client or agent
framework has to be installed.
"""

import builtins
import re
import traceback
from collections.abc import Iterator
from typing import Any

INFRASTRUCTURE = "infrastructure"
REFUSED = "refused"
"""The failure kind for a request that a server rejected because of its content or size."""
UNKNOWN = "unknown"
FILES = "files"
"""The failure kind for a missing or locked file in an agent. Only a replay shows whether the model caused it."""

_FRAMEWORK_LIMITS = {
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
_INFRASTRUCTURE_NAMES = re.compile(
    r"Timeout|Connect|HTTP|RateLimit|InternalServer|Infra|^(OSError|MemoryError|ImportError|UserError)$"
    r"|^EnvironmentFailed$"
)
_MAX_CHAIN = 32


def kind_of(error: BaseException) -> str:
    """Classify an exception by its likely cause.

    In an exception chain or group, the outermost recognized exception decides.

    Returns:
        INFRASTRUCTURE, REFUSED (a server rejected the request's content or size), UNKNOWN, or the limit that
            an agent framework reported, such as "turns".
    """
    return next((kind for each in _chain(error) if (kind := _own_kind(each)) != UNKNOWN), UNKNOWN)


def fault_kind_of(error: BaseException) -> str:
    """Return an error's failure category, such as INFRASTRUCTURE.

    An error from another process carries its category in `fault_kind`. `kind_of` classifies the rest.
    """
    return getattr(error, "fault_kind", None) or kind_of(error)


def _own_kind(error: BaseException) -> str:
    if status := _http_status(error):
        return REFUSED if status in (400, 413) else INFRASTRUCTURE
    kinds = (kind_of_name(parent.__name__) for parent in type(error).__mro__)
    return next((kind for kind in kinds if kind != UNKNOWN), UNKNOWN)


def kind_in_agent(error: BaseException) -> str:
    """Return the failure category of an exception that terminated an external agent program.

    Such an agent runs the model's commands itself, so the model may cause timeouts and file errors.

    Returns:
        "time" for a command that timed out, FILES for a missing or locked file, INFRASTRUCTURE for a program
            that cannot be executed, and otherwise the result of `kind_of`.
    """
    for each in _chain(error):
        if type(each).__name__ == "TimeoutExpired":
            return "time"
        if isinstance(each, FileNotFoundError | PermissionError | NotADirectoryError | IsADirectoryError):
            return INFRASTRUCTURE if _is_exec_failure(each) else FILES
        if _own_kind(each) != UNKNOWN:
            break
    return kind_of(error)


def _is_exec_failure(error: OSError) -> bool:
    """Return whether `subprocess` failed to execute its program, rather than to enter its working directory."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    is_start = bool(frames) and frames[-1].f_globals.get("__name__") == "subprocess"
    return is_start and error.filename != frames[-1].f_locals.get("cwd")


def kind_of_name(name: str) -> str:
    """Return an exception's failure category, given only the name of its class.

    The result is INFRASTRUCTURE, UNKNOWN, or the limit that an agent framework reported, such as "turns".
    """
    known = getattr(builtins, name, None)
    if _INFRASTRUCTURE_NAMES.search(name) or (
        isinstance(known, type) and issubclass(known, OSError | ImportError)
    ):
        return INFRASTRUCTURE
    return _FRAMEWORK_LIMITS.get(name, UNKNOWN)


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

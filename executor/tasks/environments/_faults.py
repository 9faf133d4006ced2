"""Tells from an exception whether the policy may have caused it. docs/reference/rewards.md has the rule.

Standard library only, because the agents' fork server runs it by path. Classes are known by name, so that no client
or framework has to be installed.
"""

import builtins
import re
import traceback
from collections.abc import Iterator
from typing import Any

INFRASTRUCTURE = "infrastructure"
REFUSED = "refused"
"""A server refused a request for its content or size."""
UNKNOWN = "unknown"
FILES = "files"
"""An agent found a file missing or locked. Only a replay shows whether the model's actions did that."""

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
    """Return INFRASTRUCTURE, REFUSED, UNKNOWN, or the limit that a framework's exception stands for.

    The outermost exception of a chain or group that is of a known kind decides.
    """
    return next((kind for each in _chain(error) if (kind := _own_kind(each)) != UNKNOWN), UNKNOWN)


def fault_kind_of(error: BaseException) -> str:
    """Return the kind that another process has attached to an error, or else `kind_of`."""
    return getattr(error, "fault_kind", None) or kind_of(error)


def _own_kind(error: BaseException) -> str:
    if status := _http_status(error):
        return REFUSED if status in (400, 413) else INFRASTRUCTURE
    kinds = (kind_of_name(parent.__name__) for parent in type(error).__mro__)
    return next((kind for kind in kinds if kind != UNKNOWN), UNKNOWN)


def kind_in_agent(error: BaseException) -> str:
    """Return the kind of an exception that ended an outside agent, which runs the model's commands itself.

    That is `time` for a command that ran out of time, FILES for a missing or locked file, and otherwise `kind_of`.
    """
    for each in _chain(error):
        if type(each).__name__ == "TimeoutExpired":
            return "time"
        if isinstance(each, FileNotFoundError | PermissionError | NotADirectoryError | IsADirectoryError):
            return INFRASTRUCTURE if _is_about_a_program(each) else FILES
        if _own_kind(each) != UNKNOWN:
            break
    return kind_of(error)


def _is_about_a_program(error: OSError) -> bool:
    """Return whether `subprocess` could not run its program, as opposed to entering its working directory."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    is_start = bool(frames) and frames[-1].f_globals.get("__name__") == "subprocess"
    return is_start and error.filename != frames[-1].f_locals.get("cwd")


def kind_of_name(name: str) -> str:
    """Return the kind of an exception of which only the class's name is known."""
    known = getattr(builtins, name, None)
    if _INFRASTRUCTURE_NAMES.search(name) or (
        isinstance(known, type) and issubclass(known, OSError | ImportError)
    ):
        return INFRASTRUCTURE
    return _FRAMEWORK_LIMITS.get(name, UNKNOWN)


def unparsed_text(error: BaseException) -> str:
    """Return the text that a `JSONDecodeError` in the chain failed on, or an empty string."""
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
    """The clients of OpenAI and Anthropic, httpx, requests, aiohttp and urllib each keep it in another place."""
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
    except Exception:  # It may be a property.
        return None

"""Tells from an exception whether the policy may have caused it. docs/reference/rewards.md has the rule.

Standard library only, because the agents' fork server runs it by path. Classes are known by name, so that no client
or framework has to be installed.
"""

import builtins
import re
from collections.abc import Iterator
from typing import Any

INFRASTRUCTURE = "infrastructure"
REFUSED = "refused"
"""A server refused a request for its content or size."""
UNKNOWN = "unknown"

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
    for each in _chain(error):
        if status := _http_status(each):
            return REFUSED if status in (400, 413) else INFRASTRUCTURE
        for parent in type(each).__mro__:
            if (kind := kind_of_name(parent.__name__)) != UNKNOWN:
                return kind
    return UNKNOWN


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

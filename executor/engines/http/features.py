"""Detection of an engine's optional endpoints, and parsing of tool calls.

Endpoints are read from `/openapi.json`, which omits disabled ones.

Turns are generated as token ids, so finding a tool call takes a second request, to vLLM's `derender`
endpoint, which runs the engine's own tool-call parser. Only the parsed call is used, and the trajectory keeps
the original token ids.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from executor.engines.errors import FeatureMissing, RequestRefused
from executor.engines.vllm_plugins import token_route as token_route_module
from executor.tasks.environments.base import ParsedCall

DERENDER: Final = "/v1/chat/completions/derender"


@dataclass(frozen=True, slots=True)
class ParseRequest:
    """The input to a tool-call parser: one turn's generated tokens, and the available tools in OpenAI format."""

    token_ids: Sequence[int]
    tools: Sequence[Mapping[str, Any]]


def derender_body(request: ParseRequest) -> dict[str, Any]:
    """Build the request body for vLLM's derender endpoint, which parses tool calls from token ids.

    The body's chat message is empty, since vLLM's parsers read the tool definitions but not the messages.
    """
    return {
        "generate_response": {"choices": [{"index": 0, "token_ids": list(request.token_ids)}]},
        "chat_request": {
            "messages": [{"role": "user", "content": ""}],
            "tools": [dict(tool) for tool in request.tools],
            "tool_choice": "auto",
        },
    }


def first_call(answer: Any, base_url: str) -> ParsedCall | None:
    """Return a chat response's first tool call, or None if it has none.

    Any later calls are in the result's `following` field. Raises `RequestRefused` if the response is
    malformed.
    """
    match answer:
        case {"choices": [{"message": {"tool_calls": [first, *later]}}]}:
            if call := _call_of(first):
                return ParsedCall(call.name, call.arguments, tuple(filter(None, map(_call_of, later))))
        case {"choices": [{"message": {}}]}:
            return None
    raise RequestRefused(f"{base_url}{DERENDER}: answered with no chat response", 200)


def _call_of(entry: Any) -> ParsedCall | None:
    match entry:
        case {"function": {"name": str(name), "arguments": str(arguments)}}:
            return ParsedCall(name, arguments)
    return None


_DEV = "start it with VLLM_SERVER_DEV_MODE=1"
_SCALE_OUT = "start it with --enable-scale-out"
_NEWER = "use a vLLM that has it"


@dataclass(frozen=True, slots=True)
class Features:
    """The optional vLLM endpoints that an engine supports.

    Attributes:
        generate: Token-in, token-out generation (`/inference/v1/generate`). `/v1/completions` is the
            fallback.
        weight_versions: Reporting which weights generated each token.
        abort: Aborting a request through the scale-out API.
        abort_any: Aborting a request through the dev-mode API.
        pause: Pausing for in-place weight updates.
        reload: Loading weights from disk.
        transfer: Receiving weights from the trainer.
        reset_cache: Clearing the prefix cache.
        derender: Converting token ids to a chat response with tool calls.
        sleep: Freeing GPU memory on request.
        token_route: Libra's own generation endpoint.
    """

    generate: bool = False
    completions: bool = False
    weight_versions: bool = False
    abort: bool = False
    abort_any: bool = False
    pause: bool = False
    reload: bool = False
    transfer: bool = False
    reset_cache: bool = False
    derender: bool = False
    sleep: bool = False
    token_route: bool = False

    def missing(self, *names: str) -> list[str]:
        """Return a message for each named feature that the engine lacks, with how to enable it."""
        return [_FEATURES[name].message for name in names if not getattr(self, name)]

    def need(self, base_url: str, *names: str) -> None:
        """Raise `FeatureMissing` if the engine lacks any of the named features."""
        missing = self.missing(*names)
        if missing:
            raise FeatureMissing(f"{base_url}: {missing[0]}")


class _Feature(NamedTuple):
    """The endpoints that make up a feature, and how to enable them. By default, the paths name the feature."""

    paths: tuple[str, ...]
    fix: str
    name: str = ""

    @property
    def message(self) -> str:
        return f"no {self.name or ' and '.join(self.paths)}; {self.fix}"


_FEATURES = {
    "generate": _Feature(("/inference/v1/generate",), _SCALE_OUT),
    "completions": _Feature(("/v1/completions",), _NEWER),
    "weight_versions": _Feature(
        ("/weight_info", "/update_weight_version"), f"{_NEWER}, and {_DEV}", "weight versions (/weight_info)"
    ),
    "abort": _Feature(("/inference/v1/abort_requests",), _SCALE_OUT),
    "abort_any": _Feature(("/abort_requests",), _DEV),
    "pause": _Feature(("/pause", "/resume"), _DEV),
    "reload": _Feature(("/collective_rpc",), _DEV),
    "transfer": _Feature(
        ("/init_weight_transfer_engine", "/start_weight_update", "/update_weights", "/finish_weight_update"),
        _DEV,
        "weight transfer (/init_weight_transfer_engine, /update_weights)",
    ),
    "reset_cache": _Feature(("/reset_prefix_cache",), _DEV),
    "derender": _Feature((DERENDER,), f"{_NEWER}, and {_SCALE_OUT}"),
    "sleep": _Feature(("/sleep", "/wake_up"), _DEV),
    "token_route": _Feature((token_route_module.PATH,), "let Libra launch the engine"),
}


def from_openapi(document: Mapping[str, Any]) -> Features:
    """Detect an engine's features from its OpenAPI schema."""
    paths = document.get("paths", {})
    return Features(**{name: all(path in paths for path in each.paths) for name, each in _FEATURES.items()})

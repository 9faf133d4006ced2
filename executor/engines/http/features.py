"""Detection of an engine's optional endpoints, and parsing of tool calls.

Endpoints are read from `/openapi.json`, which omits disabled ones.

Turns are generated as token ids, so finding a tool call takes a second request, to vLLM's `derender`
endpoint, which runs the engine's own tool-call parser. Only the parsed call is used, and the trajectory keeps
the original token ids.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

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
        return [
            f"no {_DESCRIPTIONS[name]}; {_HOW_TO_ENABLE[name]}" for name in names if not getattr(self, name)
        ]

    def need(self, base_url: str, *names: str) -> None:
        """Raise `FeatureMissing` if the engine lacks any of the named features."""
        missing = self.missing(*names)
        if missing:
            raise FeatureMissing(f"{base_url}: {missing[0]}")


_DESCRIPTIONS = {
    "generate": "/inference/v1/generate",
    "completions": "/v1/completions",
    "weight_versions": "weight versions (/weight_info)",
    "abort": "/inference/v1/abort_requests",
    "abort_any": "/abort_requests",
    "pause": "/pause and /resume",
    "reload": "/collective_rpc",
    "transfer": "weight transfer (/init_weight_transfer_engine, /update_weights)",
    "reset_cache": "/reset_prefix_cache",
    "derender": DERENDER,
    "sleep": "/sleep and /wake_up",
    "token_route": token_route_module.PATH,
}
_HOW_TO_ENABLE = {
    "generate": _SCALE_OUT,
    "completions": _NEWER,
    "weight_versions": f"{_NEWER}, and {_DEV}",
    "abort": _SCALE_OUT,
    "abort_any": _DEV,
    "pause": _DEV,
    "reload": _DEV,
    "transfer": _DEV,
    "reset_cache": _DEV,
    "sleep": _DEV,
    "token_route": "let Libra launch the engine",
    "derender": f"{_NEWER}, and {_SCALE_OUT}",
}
_PATHS = {
    "generate": ("/inference/v1/generate",),
    "completions": ("/v1/completions",),
    "weight_versions": ("/weight_info", "/update_weight_version"),
    "abort": ("/inference/v1/abort_requests",),
    "abort_any": ("/abort_requests",),
    "pause": ("/pause", "/resume"),
    "reload": ("/collective_rpc",),
    "transfer": (
        "/init_weight_transfer_engine",
        "/start_weight_update",
        "/update_weights",
        "/finish_weight_update",
    ),
    "reset_cache": ("/reset_prefix_cache",),
    "derender": (DERENDER,),
    "sleep": ("/sleep", "/wake_up"),
    "token_route": (token_route_module.PATH,),
}


def from_openapi(document: Mapping[str, Any]) -> Features:
    """Detect an engine's features from its OpenAPI schema."""
    paths = document.get("paths", {})
    return Features(**{name: all(path in paths for path in wanted) for name, wanted in _PATHS.items()})

"""An engine's HTTP routes for generation. All of them stream events that `wire.read_messages` parses."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from executor.engines.http.features import Features
from executor.engines.http.wire import GenerateRequest, completions_body, generate_body
from executor.engines.vllm_plugins import scheduler, token_route


@dataclass(frozen=True, slots=True)
class Transport:
    """An HTTP route for generation requests.

    Attributes:
        engine_id: A format string that converts a request id to the id that the abort route expects.
    """

    path: str
    body: Callable[[GenerateRequest], dict[str, Any]]
    engine_id: str


BATCHED: Final = Transport(token_route.PATH, generate_body, scheduler.REQUEST_PREFIX + "{}")
GENERATE: Final = Transport("/inference/v1/generate", generate_body, "generate-tokens-{}")


def stock_transport(features: Features, model: str) -> Transport:
    """Return the best built-in vLLM generation route that the engine supports."""
    if features.generate:
        return GENERATE
    return Transport("/v1/completions", partial(completions_body, model=model), "cmpl-{}-0")

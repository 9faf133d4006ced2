"""The routes by which an engine can take a turn. All of them answer with events that `wire.read_messages` reads."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from executor.engines._http.features import Features
from executor.engines._http.wire import GenerateRequest, completions_body, generate_body
from executor.engines.vllm_plugins import _scheduler, _token_route


@dataclass(frozen=True, slots=True)
class Transport:
    """Describes one route. `engine_id` formats a request's id as the engine's abort route knows it."""

    path: str
    body: Callable[[GenerateRequest], dict[str, Any]]
    engine_id: str


BATCHED: Final = Transport(_token_route.PATH, generate_body, _scheduler.REQUEST_PREFIX + "{}")
GENERATE: Final = Transport("/inference/v1/generate", generate_body, "generate-tokens-{}")


def stock_transport(features: Features, model: str) -> Transport:
    """Return the best of vLLM's own routes that the engine has."""
    if features.generate:
        return GENERATE
    return Transport("/v1/completions", partial(completions_body, model=model), "cmpl-{}-0")

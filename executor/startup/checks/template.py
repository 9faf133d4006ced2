"""Rejects a job whose model writes thoughts or tool calls that Libra would misread."""

from typing import Any, Final

from executor.startup.tasks import HostsPrograms
from executor.tasks.environments.base import Environment, Observation, TakesParsedCalls
from executor.tasks.prompts.chat import ChatTokens
from libra.config.executor.block import ExecutorConfig
from libra.core.errors import Key, Text, UserError

_PARSER: Final = Key("executor.engines.tool_call_parser")
_RESPONSE_TEMPLATE: Final = "put a response_template that reads it into the model's tokenizer_config.json"


def template_error(
    tokens: ChatTokens, config: ExecutorConfig, environment: Environment, episode: Any, prompt: Observation
) -> UserError | None:
    """Return why Libra would misread the turns of an episode that starts with `prompt`, or None."""
    if not prompt.messages:
        return None
    found = tokens.read_back
    if found.answer:
        turn_off = (", or turn thinking off in ", Key("executor.chat_template_kwargs"))
        return _error(found.answer, (_RESPONSE_TEMPLATE, *turn_off))
    if not prompt.tools:
        return None
    takes_parsed_calls = isinstance(episode, TakesParsedCalls) or isinstance(environment, HostsPrograms)
    if found.call and not takes_parsed_calls:
        return _error(
            found.call, (f"{_RESPONSE_TEMPLATE}, since ", _PARSER, " needs episodes with step_parsed")
        )
    if found.call and not config.engines.tool_call_parser:
        return _error(
            found.call, ("set ", _PARSER, f" to vLLM's parser for this model, or {_RESPONSE_TEMPLATE}")
        )
    return _error(found.result, "use another chat template or model") if found.result else None


def _error(problem: str, fix: Text) -> UserError:
    return UserError(f"its chat template is not supported: {problem}", key="executor.model_path", fix=fix)

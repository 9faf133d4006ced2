"""Finds the signs that an episode ran into a limit: a turn that was cut off, or a malformed tool call."""

import json

from executor.tasks._prompts.tags import masked
from executor.tasks._prompts.tool_calls import FUNCTION, TAGGED, without_thoughts
from executor.tasks.environments._blame import blamed_limit
from executor.tasks.environments._faults import fault_kind_of, unparsed_text
from executor.tasks.episodes import Episode
from libra.config._executor.overlong import is_side_call as is_side_call  # released under this module


def limit_behind(error: BaseException, episode: Episode, answer: str, max_tokens: int) -> str:
    """Return the limit behind what an environment's `step` or reward has raised on its last answer, or "".

    max_tokens: the environment's own limit of a turn. A small one ends turns by design, so it explains no fault.
    """
    return blamed_limit(
        fault_kind_of(error),
        refused_for="context" if episode.out_of_context else "",
        is_cut_off=episode.finish_reasons[-1:] == ["length"] and not is_side_call(max_tokens, [0]),
        is_unparsable=has_malformed_call(answer) or is_quoted(unparsed_text(error), answer),
    )


def is_quoted(unparsed: str, answer: str) -> bool:
    """Whether the text that JSON could not be read from is the model's."""
    return bool(unparsed.strip()) and unparsed.strip() in answer


def has_malformed_call(text: str) -> bool:
    """Whether a turn begins a tool call from which no name and arguments can be read."""
    said = without_thoughts(text)
    hidden = masked(said)
    if any(not each[0].endswith("</function>") for each in FUNCTION.finditer(hidden)):
        return True
    blocks = [each.span(1) for each in TAGGED.finditer(hidden) if not FUNCTION.search(each[1])]
    return not all(_is_call(said[start:end]) for start, end in blocks)


def _is_call(text: str) -> bool:
    try:
        call = json.loads(text)
        arguments = call.get("arguments", call.get("parameters", {}))
        return isinstance(call["name"], str) and isinstance(
            json.loads(arguments) if isinstance(arguments, str) else arguments, dict
        )
    except (ValueError, RecursionError, LookupError, AttributeError):
        return False

"""Decides whether the policy is to blame for an episode that ended without a reward.

It is if the episode ran into a limit and the fault is not the infrastructure's. Such an episode gets
`executor.limit_reward`, in training and in evaluation. Any other is dropped and counted.
"""

import json

from executor.tasks._prompts.tags import masked
from executor.tasks._prompts.tool_calls import FUNCTION, TAGGED, without_thoughts
from executor.tasks.environments._faults import INFRASTRUCTURE, REFUSED, UNKNOWN, kind_of, unparsed_text
from executor.tasks.episodes import Episode
from libra.config._executor.overlong import is_side_call as is_side_call  # released under this module


def limit_behind(error: BaseException, episode: Episode, answer: str, max_tokens: int) -> str:
    """Return the limit behind what an environment's `step` or reward has raised on its last answer, or "".

    max_tokens: the environment's own limit of a turn. A small one ends turns by design, so it explains no fault.
    """
    return blamed_limit(
        getattr(error, "fault_kind", None) or kind_of(error),
        refused_for="context" if episode.out_of_context else "",
        is_cut_off=episode.finish_reasons[-1:] == ["length"] and not is_side_call(max_tokens, [0]),
        is_unparsable=has_malformed_call(answer) or is_quoted(unparsed_text(error), answer),
    )


def blamed_limit(fault_kind: str, *, refused_for: str, is_cut_off: bool, is_unparsable: bool) -> str:
    """Return the limit that explains a fault, or "" if the episode is to be dropped.

    fault_kind: see `_faults.kind_of`. refused_for: the limit for which the episode got no further turn, if any. The
    other two describe its last answer.
    """
    if fault_kind == INFRASTRUCTURE:
        return ""
    if refused_for or fault_kind == REFUSED:  # A template may refuse a malformed call that is sent back.
        return refused_for or "tool_call" * is_unparsable
    if fault_kind == "turns":
        return fault_kind
    if is_cut_off:
        return "tokens"
    return "tool_call" if is_unparsable else "" if fault_kind == UNKNOWN else fault_kind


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

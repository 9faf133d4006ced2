"""Scaling of turn lengths to an episode's total token count, such as NeMo Gym's summed `usage`."""

from typing import Any, Final

from libra.system.tables.names import value_at
from libra.workloads.formats.calls import decoded
from libra.workloads.formats.rollouts.record import Rollout

_MIN_RECORDED_RATIO: Final = 0.75
"""The lowest plausible ratio of recorded to estimated tokens. A lower ratio exceeds the estimation error, so
the recorded count may cover only the last call.
"""


def follow_summed_usage(rollout: Rollout, record: Any, *, is_exact: bool) -> None:
    """Scale the turns' output token counts so that they sum to the total logged in the record's `usage`.

    That total includes hidden reasoning tokens. A total that is too low for the logged text is ignored.

    Args:
        is_exact: Whether a tokenizer counted the text, in which case a true total cannot be lower.
            Otherwise the total may be somewhat below the estimate.
    """
    recorded, counted = _recorded_tokens(record), sum(turn.output_tokens for turn in rollout.turns)
    if not recorded:
        return
    if recorded < (counted if is_exact else _MIN_RECORDED_RATIO * counted):
        rollout.remarks += (
            "have more text than their recorded usage, which may be one call's, and keep the text's",
        )
        return
    before = given = 0  # Cumulative output tokens, before and after scaling.
    for index, turn in enumerate(rollout.turns):
        prompt_tokens = max(1, turn.prompt_tokens + given - before)
        before += turn.output_tokens
        output_tokens = max(1, round(recorded * before / counted) - given)
        given += output_tokens
        rollout.turns[index] = turn._replace(prompt_tokens=prompt_tokens, output_tokens=output_tokens)
    rollout.remarks += (
        "have the output tokens of their recorded usage, divided among their turns by the text",
    )


def _recorded_tokens(record: Any) -> int:
    for owner in (decoded(value_at(record, "response")), record):
        usage = decoded(value_at(owner, "usage"))
        count = value_at(usage, "output_tokens") or value_at(usage, "completion_tokens")
        if type(count) is int and count > 0:
            return count
    return 0

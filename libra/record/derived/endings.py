"""Describes why a real run's episodes ended, such as with an answer or at a token limit."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final

from libra.core.endings import AT_A_LIMIT, Ending

CUT_OFF_REMEDY: Final = (
    "raise executor.sampling.max_new_tokens or the environment's own limit, ask for shorter answers, or switch "
    "thinking off in executor.chat_template_kwargs"
)
_REMEDIES: Final[dict[str, str]] = {
    Ending.TURNS: "raise the environment's max_turns, or an agent's max_calls",
    Ending.TOKENS: CUT_OFF_REMEDY,
    Ending.CONTEXT: "raise heterogeneous_rollout.max_model_len or the environment's own limit, or shorten the "
    "tools' results",
    Ending.TIME: "raise the environment's tool_time_limit_s, or an agent's timeout_s",
}
_LIMIT_WARNING_FRACTION: Final = 0.25
_UNKNOWN: Final = "unknown"


def endings_of(rows: Iterable[Mapping[str, Any]]) -> Counter[str]:
    """Count the rows' episodes by termination reason.

    `rows` come from `steps.jsonl` or `eval.jsonl`. The episodes of a row without `endings` count as "unknown".
    """
    counts: Counter[str] = Counter()
    for row in rows:
        counts.update(row.get("endings") or {_UNKNOWN: row.get("num_trajectories", 0)})
    return +counts


def describe_endings(counts: Mapping[str, int]) -> str:
    """Format episode termination counts as percentages, such as `75% answer, 25% context`."""
    total = sum(counts.values())
    shares = ((count / total, ending) for ending, count in Counter(counts).most_common())
    return ", ".join(
        f"{share:.0%} {ending}" if share > 0.005 else f"<1% {ending}" for share, ending in shares
    )


def unusual_endings(counts: Mapping[str, int]) -> str:
    """Format termination reasons for a progress line, or return "" if all episodes ended with an answer."""
    return f"ended: {describe_endings(counts)}" if set(counts) - {Ending.ANSWER} else ""


def limits_warning(counts: Mapping[str, int]) -> str:
    """Return a warning if at least 25 % of the episodes hit a turn, token, context or time limit, else ""."""
    at_limits = Counter({ending: counts[ending] for ending in AT_A_LIMIT if counts.get(ending)})
    total = sum(counts.values())
    if not at_limits or at_limits.total() < _LIMIT_WARNING_FRACTION * total:
        return ""
    limit, count = at_limits.most_common(1)[0]
    return (
        f"{at_limits.total():,} of {total:,} episodes ended at a limit, {count:,} of them at the limit on "
        f"{limit}; {_REMEDIES[limit]}"
    )

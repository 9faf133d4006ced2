"""Reads and describes a real run's learning curves in `steps.jsonl` and `eval.jsonl`.

Resuming with different evaluation tasks or settings starts a new curve, which is not comparable with earlier ones.
"""

import contextlib
import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from math import isfinite
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, cast

from libra.core.ids import AT_A_LIMIT, SHORT_TURN_TOKENS, Ending

Row = Mapping[str, Any]
_MAX_NAME_CHARACTERS: Final = 40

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

OTHER_CURVES: Final = "; earlier evaluations had other tasks or settings"

STEPS_FILE: Final = "steps.jsonl"
EVAL_FILE: Final = "eval.jsonl"


class Metric(NamedTuple):
    """The definition of a learning metric: its location in a `steps.jsonl` row, and how to display it.

    Attributes:
        source: The section of the row that contains `key`.
        name: The label in log lines and tables.
        title: The plot title.
        spec: The format spec for values.
    """

    source: Literal["row", "figures", "reward_parts", "logged", "endings"]
    key: str
    name: str
    title: str
    spec: str = ".3g"

    def of(self, row: Row) -> float | None:
        """Return this metric's value in a train step's row, or None if it was not measured."""
        metrics = _section(row, "figures")
        if self is _LEARNING_RATE:
            value = row.get("lr", metrics.get("lr"))
        elif self.source == "endings":
            counts = _section(row, "endings")
            value = counts.get(self.key, 0) / sum(counts.values()) if counts else None
        elif self.source == "figures" and metrics.get("num_tokens") == 0:
            return None  # The trainer writes zeros for a batch with no learning signal.
        else:
            value = (row if self.source == "row" else _section(row, self.source)).get(self.key)
        return float(value) if isinstance(value, int | float) else None

    def text(self, row: Row) -> str:
        """Format this metric's value in a train step's row, or return "-" if it is missing."""
        return "-" if (value := self.of(row)) is None else format(value, self.spec)


REWARD: Final = Metric("row", "reward_mean", "reward", "Mean reward", ".3f")
KL: Final = Metric("figures", "kl", "KL", "KL from the reference model")
LENGTH: Final = Metric("row", "output_tokens_mean", "length", "Output tokens per trajectory", ",.1f")
TRUNCATED: Final = Metric("row", "truncated_fraction", "truncated", "Truncated turns", ".0%")
_AFTER_ACTION: Final = Metric(
    "row", "after_action_tokens_mean", "after actions", "Untrained tokens after actions", ",.1f"
)
_LEARNING_RATE: Final = Metric("row", "lr", "lr", "Learning rate")
_CLIPPED: Final = Metric("figures", "clip_fraction", "clipped", "Clipped tokens", ".1%")
_CORE_METRICS: Final = (
    KL,
    Metric("figures", "entropy", "entropy", "Entropy [nats]"),
    Metric("figures", "grad_norm", "grad norm", "Gradient norm"),
    _CLIPPED,
    LENGTH,
    _AFTER_ACTION,
    TRUNCATED,
)
_STALENESS_METRICS: Final = (
    Metric("row", "staleness_mean", "staleness", "Mean age [versions]", ".2f"),
    Metric("figures", "logprob_diff_mean", "log-prob gap", "Log-prob gap to the engines"),
    Metric("figures", "effective_sample_size", "ESS", "Effective sample size", ".3f"),
    Metric("figures", "capped_fraction", "capped", "Capped importance weights", ".1%"),
)
_ENDINGS: Final = tuple(
    Metric("endings", each.value, f"ended: {each}", f"Episodes that ended: {each}", ".0%")
    for each in Ending
    if each is not Ending.ANSWER
)
_HIDDEN_IF_ZERO: Final = (_AFTER_ACTION, _CLIPPED, *_ENDINGS, *_STALENESS_METRICS)
"""The metrics that are hidden if they are zero in every step.

The default loss never clips a token, and an on-policy run has no staleness and rarely caps an importance
weight.
"""


def metrics_of(rows: Sequence[Row], *, has_reference: bool = False) -> list[Metric]:
    """Return the learning metrics that are present in any row, with the reward first.

    KL is omitted if there is no reference model and it is always 0. Metrics that are often 0, such as
    clipping and staleness, are omitted if they always are.
    """
    parts, logged = (_custom_metrics(rows, source) for source in ("reward_parts", "logged"))
    return [
        metric
        for metric in (
            REWARD,
            *parts,
            *_CORE_METRICS,
            *_ENDINGS,
            *_STALENESS_METRICS,
            _LEARNING_RATE,
            *logged,
        )
        if any(metric.of(row) is not None for row in rows)
        and (metric is not KL or has_reference or any(map(KL.of, rows)))
        and (metric not in _HIDDEN_IF_ZERO or any(map(metric.of, rows)))
    ]


def _custom_metrics(rows: Sequence[Row], source: Literal["reward_parts", "logged"]) -> list[Metric]:
    found: list[Metric] = []
    for key in dict.fromkeys(key for row in rows for key in _section(row, source)):
        name = "".join(each if each.isprintable() else " " for each in key[:_MAX_NAME_CHARACTERS])
        title = f"Reward: {name}" if source == "reward_parts" else name
        found.append(Metric(source, key, name, title))
    return found


def _section(row: Row, name: str) -> Row:
    value = row.get(name)
    return cast(Row, value) if isinstance(value, dict) else {}


def describe_step(row: Row, *after: str, has_reference: bool = False) -> str:
    """Format a train step's learning metrics as one line.

    Args:
        after: Extra text to show after the main metrics, before the learning rate and the values that
            reward functions logged.
    """
    metrics = metrics_of([row], has_reference=has_reference)
    texts = {metric: f"{metric.name} {metric.text(row)}" for metric in metrics}
    parts = ", ".join(text for metric, text in texts.items() if metric.source == "reward_parts")
    fields = [f"reward {REWARD.text(row)}" + (f" ({parts})" if parts else "")]
    fields += ["no update"] * (_section(row, "figures").get("num_tokens") == 0)
    fields += [texts[metric] for metric in _CORE_METRICS if metric in texts]
    fields += [unusual_endings(_section(row, "endings")), *after]
    fields += [
        text for metric, text in texts.items() if metric is _LEARNING_RATE or metric.source == "logged"
    ]
    return " | ".join(filter(None, fields))


def is_cut_off(row: Row) -> bool:
    """Return whether every turn of a train step hit a token limit before completing a tool call or answer."""
    return TRUNCATED.of(row) == 1 and not _AFTER_ACTION.of(row)


def has_fixed_lengths(config: Row) -> bool:
    """Return whether turns are meant to run to their token limit, so that truncation is expected.

    This holds for replayed workloads, for the toy `cipher` task, and for a task whose own limit is short on purpose.
    """
    workload = _section(config, "workload")
    if workload.get("kind") == "mix":
        return all(map(has_fixed_lengths, _section(workload, "sources").values()))
    task = _section(workload, "environment")
    is_short = isinstance(limit := task.get("max_turn_tokens"), int) and 0 < limit <= SHORT_TURN_TOKENS
    return workload.get("kind") != "environment" or task.get("kind") == "cipher" or is_short


def duration(seconds: float) -> str:
    """Format seconds as a readable duration, such as "45 s" or "2 h 5 min"."""
    if not isfinite(seconds):
        return "-"
    if seconds < 90:
        return f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"
    hours, minutes = divmod(round(seconds / 60), 60)
    return f"{hours:,} h {minutes} min" if hours else f"{minutes} min"


def describe_agent_calls(steps: Iterable[Mapping[str, Any]]) -> str:
    """Describe how many LLM calls of external agents extended a training sequence or began a new one.

    `steps` are rows of `steps.jsonl`. The result is "" if no external agent was trained.
    """
    counts: Counter[str] = Counter()
    for row in steps:
        counts.update(row.get("agent_calls", {}))
    if not counts:
        return ""
    later = counts["merged"] + counts["forked"]
    return (
        f"{counts['first']:,} trained trajectories made {counts['first'] + later:,} calls. Of the {later:,} after a "
        f"first call, {counts['merged']:,} merged into an earlier sequence and {counts['forked']:,} began another. "
        f"{counts['retried']:,} retries got an earlier answer"
    )


def left_out_of(evaluation: Mapping[str, Any]) -> str:
    """Describe the failed episodes and overlong tasks that an evaluation excludes, or return "" if none."""
    names = {"num_failed": "failed episodes", "num_too_long": "too long tasks"}
    if _counts_failures(evaluation):
        del names["num_failed"]
    return " and ".join(f"{evaluation[key]:,} {name}" for key, name in names.items() if evaluation.get(key))


def describe_left_out(steps: Sequence[Mapping[str, Any]], evaluations: Sequence[Mapping[str, Any]]) -> str:
    """Describe the episodes excluded from the training and evaluation rewards, or return "" if none are."""
    dropped: Counter[str] = Counter()
    for row in steps:
        dropped.update(row.get("dropped", {}))
    reasons = ", ".join(f"{count:,} {reason}" for reason, count in dropped.most_common())
    parts = [f"{dropped.total():,} dropped trajectories ({reasons})"] if dropped else []
    parts += [
        f"{text} in the evaluation of step {row['version']}"
        for row in evaluations
        if (text := left_out_of(row))
    ]
    return f"The rewards leave out {'; '.join(parts)}" if parts else ""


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


def curve_of(evaluation: Mapping[str, Any]) -> int:
    """Return the index of the learning curve that an evaluation belongs to.

    Resuming a run with different evaluation tasks or settings starts a new curve.
    """
    return evaluation.get("curve", 0)


def last_curve(evaluations: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return the evaluations that used the same tasks and settings as the last one."""
    return [row for row in evaluations if curve_of(row) == curve_of(evaluations[-1])]


def _counts_failures(evaluation: Mapping[str, Any]) -> bool:
    """Return whether an evaluation's mean reward includes failed episodes."""
    return "unsolved_reward" in evaluation


def failures_of(evaluation: Mapping[str, Any]) -> str:
    """Describe the failed episodes included in an evaluation's mean reward, or return "" if none are."""
    if not (_counts_failures(evaluation) and (count := evaluation["num_failed"])):
        return ""
    failed = "1 failed episode counts" if count == 1 else f"{count:,} failed episodes count"
    return f"{failed} as {evaluation['unsolved_reward']:g}"


def describe_sources(evaluation: Mapping[str, Any]) -> str:
    """Format each data source's mean reward, as in `aime 0.300, gsm8k 0.850`, or "" for a single source."""
    return ", ".join(
        f"{name} {each['reward_mean']:.3f}" + (f" ({each['num_failed']:,} failed)" * bool(each["num_failed"]))
        for name, each in evaluation.get("sources", {}).items()
    )


def read_curve(path: Path) -> list[dict[str, Any]]:
    """Read the rows of a learning curve's JSONL file, or return [] if it is missing.

    Lines without a valid `version` and `reward_mean` are skipped, such as the partial line that a killed run
    may leave.
    """
    rows: list[dict[str, Any]] = []
    for line in path.read_bytes().splitlines() if path.is_file() else ():
        with contextlib.suppress(ValueError, TypeError, KeyError):
            row = json.loads(line)
            if isinstance(row["version"], int) and isinstance(row["reward_mean"], int | float):
                rows.append(row)
    return rows

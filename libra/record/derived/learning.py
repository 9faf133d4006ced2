"""Selects and formats the learning metrics in `steps.jsonl`, for the terminal and for reports."""

from collections.abc import Mapping, Sequence
from math import isfinite
from typing import Any, Final, Literal, NamedTuple, cast

from libra.core.endings import Ending
from libra.record.derived.endings import unusual_endings

Row = Mapping[str, Any]
_MAX_NAME_CHARACTERS: Final = 40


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
        figures = _section(row, "figures")
        if self is LEARNING_RATE:
            value = row.get("lr", figures.get("lr"))
        elif self.source == "endings":
            counts = _section(row, "endings")
            value = counts.get(self.key, 0) / sum(counts.values()) if counts else None
        elif self.source == "figures" and figures.get("num_tokens") == 0:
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
LEARNING_RATE: Final = Metric("row", "lr", "lr", "Learning rate")
CLIPPED: Final = Metric("figures", "clip_fraction", "clipped", "Clipped tokens", ".1%")
_CORE_METRICS: Final = (
    KL,
    Metric("figures", "entropy", "entropy", "Entropy [nats]"),
    Metric("figures", "grad_norm", "grad norm", "Gradient norm"),
    CLIPPED,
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
_HIDDEN_IF_ZERO: Final = (_AFTER_ACTION, CLIPPED, *_ENDINGS, *_STALENESS_METRICS)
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
        for metric in (REWARD, *parts, *_CORE_METRICS, *_ENDINGS, *_STALENESS_METRICS, LEARNING_RATE, *logged)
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
    fields += [text for metric, text in texts.items() if metric is LEARNING_RATE or metric.source == "logged"]
    return " | ".join(filter(None, fields))


def is_cut_off(row: Row) -> bool:
    """Return whether every turn of a train step hit a token limit before completing a tool call or answer."""
    return TRUNCATED.of(row) == 1 and not _AFTER_ACTION.of(row)


def has_fixed_lengths(config: Row) -> bool:
    """Return whether turns are meant to run to their token limit, so that truncation is expected.

    This holds for replayed workloads and for the toy `cipher` task.
    """
    workload = _section(config, "workload")
    if workload.get("kind") == "mix":
        return all(map(has_fixed_lengths, _section(workload, "sources").values()))
    return workload.get("kind") != "environment" or _section(workload, "environment").get("kind") == "cipher"


def duration(seconds: float) -> str:
    """Format seconds as a readable duration, such as "45 s" or "2 h 5 min"."""
    if not isfinite(seconds):
        return "-"
    if seconds < 90:
        return f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"
    hours, minutes = divmod(round(seconds / 60), 60)
    return f"{hours:,} h {minutes} min" if hours else f"{minutes} min"

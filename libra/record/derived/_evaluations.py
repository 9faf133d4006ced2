"""Describes and compares rows of `eval.jsonl`. A resume with other tasks or settings starts a new curve."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

OTHER_CURVES: Final = "; earlier evaluations had other tasks or settings"


def curve_of(evaluation: Mapping[str, Any]) -> int:
    """Return the number of an evaluation's curve."""
    return evaluation.get("curve", 0)


def last_curve(evaluations: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return the evaluations that can be compared with the last one."""
    return [row for row in evaluations if curve_of(row) == curve_of(evaluations[-1])]


def counts_failures(evaluation: Mapping[str, Any]) -> bool:
    """Return whether a row's mean includes its failed episodes. Versions up to 0.7 left them out."""
    return "unsolved_reward" in evaluation


def failures_of(evaluation: Mapping[str, Any]) -> str:
    """Describe the failed episodes that a row's mean includes, or return "" if there are none."""
    if not (counts_failures(evaluation) and (count := evaluation["num_failed"])):
        return ""
    failed = "1 failed episode counts" if count == 1 else f"{count:,} failed episodes count"
    return f"{failed} as {evaluation['unsolved_reward']:g}"


def describe_sources(evaluation: Mapping[str, Any]) -> str:
    """Return each data source's mean, such as `aime 0.300, gsm8k 0.850`, or "" if there is only one."""
    return ", ".join(
        f"{name} {each['reward_mean']:.3f}" + (f" ({each['num_failed']:,} failed)" * bool(each["num_failed"]))
        for name, each in evaluation.get("sources", {}).items()
    )

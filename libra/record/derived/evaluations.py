"""Describes and compares the evaluation results in `eval.jsonl`.

Resuming with different evaluation tasks or settings starts a new curve, which is not comparable with earlier
ones.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

OTHER_CURVES: Final = "; earlier evaluations had other tasks or settings"


def curve_of(evaluation: Mapping[str, Any]) -> int:
    """Return the index of the learning curve that an evaluation belongs to.

    Resuming a run with different evaluation tasks or settings starts a new curve.
    """
    return evaluation.get("curve", 0)


def last_curve(evaluations: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return the evaluations that used the same tasks and settings as the last one."""
    return [row for row in evaluations if curve_of(row) == curve_of(evaluations[-1])]


def counts_failures(evaluation: Mapping[str, Any]) -> bool:
    """Return whether an evaluation's mean reward includes failed episodes."""
    return "unsolved_reward" in evaluation


def failures_of(evaluation: Mapping[str, Any]) -> str:
    """Describe the failed episodes included in an evaluation's mean reward, or return "" if none are."""
    if not (counts_failures(evaluation) and (count := evaluation["num_failed"])):
        return ""
    failed = "1 failed episode counts" if count == 1 else f"{count:,} failed episodes count"
    return f"{failed} as {evaluation['unsolved_reward']:g}"


def describe_sources(evaluation: Mapping[str, Any]) -> str:
    """Format each data source's mean reward, as in `aime 0.300, gsm8k 0.850`, or "" for a single source."""
    return ", ".join(
        f"{name} {each['reward_mean']:.3f}" + (f" ({each['num_failed']:,} failed)" * bool(each["num_failed"]))
        for name, each in evaluation.get("sources", {}).items()
    )

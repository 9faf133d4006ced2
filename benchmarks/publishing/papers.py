"""Scores the simulated gains of published methods, and sums them up for the manual."""

from collections.abc import Mapping, Sequence
from fractions import Fraction
from statistics import median
from typing import NamedTuple

from benchmarks.publishing.store import SIMULATOR, Result, Table, hashes
from benchmarks.publishing.wording import percent, signed


class Gain(NamedTuple):
    """A row of `published.csv` with its simulation. difference: between the jobs of its method and its baseline."""

    row: Mapping[str, str]
    simulated: float
    baseline_speed: float
    difference: str


class Scores(NamedTuple):
    """The median errors of the ratios, of predicting no gain, and of the gains alone."""

    num_right: int
    error: float
    no_gain_error: float
    gain_error: float


def scores(ratios: Sequence[tuple[float, float]]) -> Scores:
    """Score pairs of a published and a simulated ratio."""
    return Scores(
        sum((simulated > 1) == (published > 1) for published, simulated in ratios),
        median(abs(simulated / published - 1) for published, simulated in ratios),
        median(abs(1 / published - 1) for published, _ in ratios),
        median(abs((simulated - 1) / (published - 1) - 1) for published, simulated in ratios),
    )


def summary(gains: Sequence[Gain]) -> Result:
    """Return the result for all rows."""
    scored = [each for each in gains if not each.row["chosen_after"]]
    others = [each for each in gains if each.row["chosen_after"]]
    found = scores([(float(each.row["published"]), each.simulated) for each in scored])
    return Result(
        "published_methods",
        command="python -m benchmarks.accuracy.papers",
        hardware="Each experiment's file names its GPUs and its model. It is simulated on one to three seeds.",
        inputs=hashes(["experiments/papers", "benchmarks/accuracy/papers.py", *SIMULATOR]),
        differences=[
            f"In `{row['experiment']}`, `{row['method']}` differs from `{row['baseline']}` {difference}."
            for row, _, _, difference in scored
        ],
        values={
            "num_scored": str(len(scored)),
            "num_wrong": str(len(scored) - found.num_right),
            "error": percent(found.error),
            "no_gain_error": percent(found.no_gain_error),
            "gain_error": percent(found.gain_error),
        },
        tables={"scored": _table(scored, "Error"), "unscored": _table(others, "Chosen afterwards")},
    )


def _table(gains: Sequence[Gain], last_title: str) -> Table:
    table = [["Experiment", "Arms", "Baseline's speed", "Published", "Simulated", last_title]]
    for row, simulated, speed, _ in gains:
        published = float(row["published"])
        baseline = f"{speed / Fraction(row['baseline_speed']):.1f}" if row["baseline_speed"] else ""
        last = row["chosen_after"] or signed(simulated / published - 1)
        arms = f"`{row['method']}` over `{row['baseline']}`"
        table.append([f"`{row['experiment']}`", arms, baseline, f"{published:.2f}", f"{simulated:.2f}", last])
    return table

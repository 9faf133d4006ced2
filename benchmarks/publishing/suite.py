"""Sums up the shipped results of the benchmark, for the manual."""

import re
from collections.abc import Iterator
from typing import Any, Final

from benchmarks.publishing.store import SIMULATOR, Result, Table, hashes
from benchmarks.publishing.wording import percent, settings_of, signed, span
from sim.benchmarking import suite
from sim.benchmarking.result import BenchmarkResult

_LEADING: Final = ("highest", "tied", "undecided")
"""The verdicts of the methods that are not significantly slower than the fastest."""


def summary(result: BenchmarkResult) -> Result:
    """Return the result for the outcomes of all references in all scenarios."""
    frame: Any = result.frame
    scenarios = suite.read_scenarios()
    references = suite.references_for(scenarios.values())
    shares = frame[frame["method"] == suite.BASELINE].set_index("scenario")["train_share"]
    return Result(
        "benchmark",
        command="python -m benchmarks.quality.suite write",
        hardware="Each scenario is simulated on its own GPUs, on six seeds.",
        inputs=hashes(["experiments/benchmark", "experiments/base/benchmark_v2.yaml", *SIMULATOR]),
        differences=[f"`{name}` sets {settings_of(_short(each))}." for name, each in references.items()],
        values=_values(frame) | {f"training_in_{name}": percent(share) for name, share in shares.items()},
        tables=dict(_tracks(result)),
    )


def _short(settings: dict[str, Any]) -> dict[str, Any]:
    return {key.removeprefix("heterogeneous_rollout."): value for key, value in settings.items()}


def _values(frame: Any) -> dict[str, str]:
    ratio = frame.pivot(index="scenario", columns="method", values="speedup")
    undistorted = frame[frame["is_undistorted"]].pivot(index="scenario", columns="method", values="speedup")
    defaults, built_in = ratio[suite.DEFAULTS], ratio["built_in"]
    is_stale = frame.query(f"method == '{suite.DEFAULTS}'").set_index("scenario")["staleness_mean"] > 0
    added = built_in / defaults - 1
    return {
        "num_scenarios": str(len(ratio)),
        "num_asynchronous": str(int(is_stale.sum())),
        "asynchrony": span(defaults[is_stale]),
        "built_in_median": percent(added.median()),
        "built_in_range": f"{signed(added.min())} to {signed(added.max())}",
        "seer_in_long_kv": percent(ratio.loc["long_kv", "seer"] / defaults["long_kv"] - 1),
        "cmlfq_in_shell_mixed": percent(
            ratio.loc["shell_mixed", "cmlfq_router"] / defaults["shell_mixed"] - 1
        ),
        "balanced_layout": percent(defaults["math_balanced"] / defaults["math_split"] - 1),
        "rollpacker_in_math": percent(ratio.loc["math", "rollpacker"] / built_in["math"] - 1),
        "pace": span((undistorted["pace"] / built_in).dropna()),
        "overlap": span((undistorted["overlap"] / built_in).dropna()),
    }


def _tracks(result: BenchmarkResult) -> Iterator[tuple[str, Table]]:
    """Yield each track's table as the benchmark prints it, with its leaders in bold."""
    frame: Any = result.frame
    verdicts = frame.set_index(["method", "scenario"])["verdict"]
    for track, part in frame.groupby("track", sort=False):
        (head, *rows), *unranked = result._overviews(part)
        rows += [[f"{row[0]} (not ranked)", *row[1:]] for table in unranked for row in table[1:]]
        scenarios = set(part["scenario"])
        table = [[f"`{title}`" if title in scenarios else title for title in head]]
        for label, *cells in rows:
            method, _, remark = label.partition(" ")
            leads = [verdicts.get((method, title)) in _LEADING for title in head[1:]]
            shown = [_cell(cell, is_bold) for cell, is_bold in zip(cells, leads, strict=True)]
            table.append([f"`{method}` {remark}".strip(), *shown])
        yield re.sub(r"\W+", "_", track), table


def _cell(text: str, is_bold: bool) -> str:
    escaped = text.replace("*", "\\*")
    return f"**{escaped}**" if is_bold else escaped

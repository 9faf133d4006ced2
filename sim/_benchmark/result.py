"""The benchmark's table and plot."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import cycle
from math import ceil, nan
from pathlib import Path
from typing import Any, Final, Literal

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from libra.core.errors import UserError
from libra.record.frames import Frame
from libra.record.results._plots import style
from sim._benchmark.suite import BASELINE, Scenario
from sim.results._naming import name_of
from sim.results._verdicts import benchmark_distortion
from sim.results.text import columns_of_text, markup, paragraphs

THROUGHPUT: Final = "trained_tokens_per_s"
_MARKERS: Final = "osD^vP<>Xph"


@dataclass(frozen=True, slots=True)
class Outcome:
    """One method in one scenario. runs: the metrics of its best setup, by seed. causes: of cells that did not run."""

    method: str
    scenario: Scenario
    is_oracle: bool
    status: Literal["finished", "failed", "refused"]
    setup: str = ""
    runs: Frame = field(default_factory=pd.DataFrame)
    causes: Sequence[str] = ()


class BenchmarkResult:
    """Every method's throughput and distortion in each scenario. `entry` names your method, if you gave one."""

    def __init__(self, outcomes: Sequence[Outcome], entry: str, directory: Path) -> None:
        self._outcomes, self.entry, self.directory = outcomes, entry, directory
        self._scenarios = list(dict.fromkeys(each.scenario.name for each in outcomes))

    @cached_property
    def frame(self) -> Frame:
        """One row per method and scenario, as means over the reported seeds.

        speedup: trained output tokens per second, over `sync`'s. untrained: the share of the samples that no step
        took. distortion: that plus the size of `length_bias`. status: finished, failed, or refused by the scenario.
        """
        baseline = {each.scenario.name: each.runs for each in self._outcomes if each.method == BASELINE}
        return pd.DataFrame([_row(each, baseline[each.scenario.name]) for each in self._outcomes])

    def over_best(self, method: str | type, rivals: Iterable[str] | None = None) -> pd.Series:
        """Return a method's throughput over that of the best undistorted rival, in each scenario.

        rivals: by default all other methods but oracles. Raises UserError for a method that is not in the table.
        """
        frame = self.frame
        method = self._method(method)
        others = list(frame.loc[~frame["is_oracle"], "method"])
        if rivals is not None:
            is_several = isinstance(rivals, Iterable) and not isinstance(rivals, str)
            others = [self._method(each) for each in (rivals if is_several else [rivals])]
        fair = frame[frame["method"].isin(others) & (frame["method"] != method) & frame["is_undistorted"]]
        own = frame[frame["method"] == method].set_index("scenario")["speedup"]
        return (own / fair.groupby("scenario")["speedup"].max()).reindex(self._scenarios)

    def _method(self, given: object) -> str:
        name, known = name_of(given) or type(given).__name__, list(self.frame["method"].unique())
        if name not in known:
            raise UserError(f"{name}: is not in this table; it has {', '.join(known)}")
        return name

    def _table(self) -> list[list[str]]:
        rows = [["Method", *self._scenarios, "Mean", "Distortion"]]
        for method, own in self.frame.groupby("method", sort=False):
            mean, worst = _geometric_mean(own["speedup"]), own["distortion"].max()
            rows.append(
                [
                    f"{method}{' (oracle)' if own['is_oracle'].any() else ''}",
                    *map(_cell, own.to_dict("records")),
                    "" if np.isnan(mean) else f"{mean:.2f}",
                    "" if np.isnan(worst) else f"{100 * worst:.0f} %",
                ]
            )
        return rows

    def _notes(self) -> list[str]:
        notes = [
            f"Trained tokens per second over {BASELINE}'s, in each method's best setup.",
            "*: trained on distorted data. -: cannot run in this scenario. Distortion: in the worst scenario.",
        ]
        for each in self._outcomes:
            if each.causes and (each.status == "failed" or each.method == self.entry):
                what = "lost a setup" if each.status == "finished" else each.status
                notes.append(f"{each.method} {what} in {each.scenario.name}: {each.causes[-1]}")
        if self.entry and not (ratios := self.over_best(self.entry)).isna().any():
            is_fair = self.frame.loc[self.frame["method"] == self.entry, "is_undistorted"].all()
            notes.append(
                f"{self.entry} has {_geometric_mean(ratios):.2f} times the throughput of the best undistorted "
                f"reference in the geometric mean, and {ratios.min():.2f} in {ratios.idxmin()}"
                f"{'.' if is_fair else ', but its own data are distorted.'}"
            )
        return notes

    def __repr__(self) -> str:
        return "\n".join([*columns_of_text(self._table(), 1, max_cell=60), "", *self._notes()])

    def _repr_html_(self) -> str:
        head, *rows = self._table()
        return markup(head, rows) + paragraphs(self._notes())

    @style.styled
    def plot(self) -> Figure:
        """Plot throughput against distortion, with one panel for each scenario."""
        frame, num_columns = self.frame, min(3, len(self._scenarios))
        num_rows = ceil(len(self._scenarios) / num_columns)
        figure = style.new_chart(9.0, 0.8 + 2.7 * num_rows)
        methods = list(frame["method"].unique())
        colours, markers = style.colours_of(methods), dict(zip(methods, cycle(_MARKERS), strict=False))
        bounds = {each.scenario.name: each.scenario.staleness for each in self._outcomes}
        handles: dict[str, Any] = {}
        for number, scenario in enumerate(self._scenarios):
            ax = figure.add_subplot(num_rows, num_columns, number + 1)
            ax.axhline(1, color=style.IDLE, linewidth=1)
            for row in frame[frame["scenario"] == scenario].dropna(subset="speedup").to_dict("records"):
                method = row["method"]
                (handles[method + " (oracle)" * row["is_oracle"]],) = ax.plot(
                    100 * row["distortion"],
                    row["speedup"],
                    markers[method],
                    color=colours[method],
                    fillstyle="none",
                    markersize=8,
                    markeredgewidth=1.4,
                )
            widest = max(10.0, ax.get_xlim()[1])
            ax.set(title=f"{scenario}, staleness {bounds[scenario]}", xlim=(-widest / 12, widest))
            ax.set(xlabel="Distortion of the data, %", ylabel=f"Throughput over {BASELINE}")
        style.legend_below(figure, list(handles.values()), list(handles), 9.0)
        return figure


def _row(outcome: Outcome, baseline: Frame) -> dict[str, Any]:
    runs = outcome.runs
    throughput = speedup = bias = untrained = nan
    if outcome.status == "finished":
        throughput, bias = _geometric_mean(runs[THROUGHPUT]), runs["length_bias"].mean()
        speedup = throughput / _geometric_mean(baseline[THROUGHPUT]) if len(baseline) else nan
        untrained = 1 - runs["num_trained"].mean() / outcome.scenario.num_trajectories
    distortion, is_undistorted = benchmark_distortion(bias, untrained)
    return {
        "method": outcome.method,
        "scenario": outcome.scenario.name,
        "status": outcome.status,
        "setup": outcome.setup,
        "speedup": speedup,
        THROUGHPUT: throughput,
        "length_bias": bias,
        "untrained": untrained,
        "distortion": distortion,
        "is_undistorted": is_undistorted,
        "is_oracle": outcome.is_oracle,
        "cause": outcome.causes[-1] if outcome.causes else "",
    }


def _cell(row: dict[Any, Any]) -> str:
    if row["status"] != "finished":
        return "failed" if row["status"] == "failed" else "-"
    return f"{row['speedup']:.2f}{'' if row['is_undistorted'] else '*'}"


def _geometric_mean(values: pd.Series) -> float:
    """Return nan if any value is missing."""
    return float(np.exp(np.log(values.to_numpy(float)).mean()))

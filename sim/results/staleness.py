"""The result of `sim.sweep_staleness`, which compares throughput with the staleness of trained samples."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from math import inf, isnan
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import pandas as pd

from libra.core.asynchrony import NO_AGE_LIMIT
from libra.core.averages import mean
from libra.record.frames import Frame
from sim.results.data.conditions import job_statement, sample_line
from sim.results.explaining.summary import wrapped
from sim.results.judging import Work
from sim.results.sweep import SweepResult
from sim.results.text import columns_of_text, markup, paragraphs

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

AXIS: Final = "limits"
_THROUGHPUT: Final = "trained_tokens_per_s"
_NOT_IN_FLIGHT: Final = ["backlog", "trained", "dropped", "skipped"]
_HEAD: Final = [
    "Ahead",
    "Staleness bound",
    "Tokens/s",
    "Ratio",
    "Mean age",
    "Oldest",
    "Length bias",
    "Untrained",
]
_LEGEND: Final = (
    "Ratio: to the first row. Ages are in train steps. Length bias: of the trained responses against the workload's.",
    "Untrained: the share of the prompts that were dropped or passed over. Neither counts work still in flight.",
    "*: no other row is both faster and younger on average.",
)


class Limits(NamedTuple):
    """A pair of limits on how asynchronous training may be.

    Attributes:
        ahead: The number of batches that rollout may start ahead of training.
        age: The staleness bound in train steps, or `NO_AGE_LIMIT`.
    """

    ahead: float
    age: int


class StalenessResult:
    """The throughput and staleness of one job under several limits on asynchrony.

    Each variant limits how many batches rollout may run ahead of training, and how stale samples may be.

    Attributes:
        sweep: The underlying sweep, with the individual runs, confidence intervals and report.
    """

    def __init__(self, sweep: SweepResult, limits: Mapping[str, Limits]) -> None:
        self.sweep = sweep
        self._limits = limits

    @cached_property
    def frame(self) -> Frame:
        """A table of throughput and staleness, with one row per tested setting of the asynchrony limits.

        Values are means over seeds, except that `staleness_max` is the maximum. The less obvious columns are:

        - `max_head_offpolicyness`: The staleness bound, or inf if unlimited.
        - `untrained`: The fraction of the workload's first N prompts that were dropped or skipped. N is the
          number of prompts trained on.
        - `is_efficient`: Whether no other row has both higher throughput and lower mean staleness.
        """
        cells = self.sweep.frame
        frame = pd.DataFrame([self._row(name, cells[cells[AXIS] == name]) for name in self._limits])
        rates, ages = frame[_THROUGHPUT], frame["staleness_mean"]
        frame["is_efficient"] = [
            not isnan(rate) and not ((rates > rate) & (ages < age)).any()
            for rate, age in zip(rates, ages, strict=True)
        ]
        return frame.set_index(AXIS)

    def _row(self, name: str, cells: Frame) -> dict[str, Any]:
        ahead, age = self._limits[name]
        finished = cells.loc[cells["status"] == "finished", "seed"]
        runs = [self.sweep.run({AXIS: name}, seed) for seed in finished.tolist()]
        return {
            AXIS: name,
            "max_batches_ahead": ahead,
            "max_head_offpolicyness": inf if age >= NO_AGE_LIMIT else age,
            _THROUGHPUT: cells[_THROUGHPUT].mean(),
            "staleness_mean": cells["staleness_mean"].mean(),
            "staleness_max": cells["staleness_max"].max(),
            "length_bias": cells["length_bias"].mean(),
            "untrained": mean([_untrained_share(run.trajectories) for run in runs]),
        }

    @cached_property
    def warnings(self) -> list[str]:
        """Warnings about failed simulations, limits that throttled rollout, and running out of prompts."""
        runs = self.sweep.runs({})
        lines = [f"{self.sweep.cell_name(cell.key)}: {cell.error}" for cell in self.sweep.failed]
        lines += [line for run in runs for line in run.manifest.get("warnings", [])]
        if any(Work.of(run.record).ran_out for run in runs):
            lines.append(
                "the prompts ran out before the last step; lower steps, or give the workload more epochs"
            )
        return list(dict.fromkeys(lines))

    def plot(self, *, ax: Axes | Sequence[Axes] | None = None) -> Figure:
        """Plot throughput against mean and maximum staleness, with a line for each `max_batches_ahead`."""
        from sim.results.plots.sweep import plot_staleness

        return plot_staleness(self.frame, ax)

    def _table(self) -> list[list[str]]:
        first = float(self.frame[_THROUGHPUT].iloc[0])
        return [_HEAD, *(_cells(row, first) for row in self.frame.to_dict("records"))]

    def _notes(self) -> list[str]:
        runs = self.sweep.runs({AXIS: next(iter(self._limits))})
        records = [run.record for run in runs]
        job = [f"The first row's {line}" for line in job_statement(records)[:1]]
        return [*_LEGEND, *wrapped([sample_line(records)]), *job, *wrapped([self.sweep.costs])]

    def __repr__(self) -> str:
        return "\n".join([*columns_of_text(self._table(), 0), *self._notes()])

    def _repr_html_(self) -> str:
        head, *rows = self._table()
        return markup(head, rows) + paragraphs(self._notes())


def _untrained_share(trajectories: Frame) -> float:
    trained = set(trajectories.loc[trajectories["place"] == "trained", "group_id"])
    in_flight = set(trajectories.loc[~trajectories["place"].isin(_NOT_IN_FLIGHT), "group_id"])
    first_groups = sorted(set(trajectories["group_id"]))[: len(trained)]
    return mean([group not in trained and group not in in_flight for group in first_groups])


def _cells(row: Mapping[Any, Any], first_rate: float) -> list[str]:
    age = row["max_head_offpolicyness"]
    limits = [f"{row['max_batches_ahead']:g}", "none" if age == inf else f"{age:g}"]
    if isnan(rate := row[_THROUGHPUT]):
        return [*limits, "unfinished", *[""] * (len(_HEAD) - 3)]
    return [
        *limits,
        f"{'*' if row['is_efficient'] else ''}{rate:,.0f}",
        "" if isnan(first_rate) else f"{rate / first_rate:.2f}",
        f"{row['staleness_mean']:.2f}",
        f"{row['staleness_max']:.0f}",
        f"{100 * row['length_bias']:+z.1f} %",
        f"{100 * row['untrained']:.1f} %",
    ]

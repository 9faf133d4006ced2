"""The stored result of a search: the winning config, the ranking and the report."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import pandas as pd

from libra.core.errors import UserError
from libra.migrations.json_files import migrated_confirmation
from libra.record.directory import read_json
from libra.record.reader import Run
from libra.record.versions import OUTPUT_VERSION, stored_version
from libra.results.arguments import folder_of
from sim.results.explaining.summary import wrapped
from sim.results.report_folder import report_folder
from sim.results.text import columns_of_text
from sim.searches.report import ranking_table
from sim.searches.text import answer_lines, detailed_lines, search_warning_lines
from sim.sweeps.config import CELLS

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

BEST_FILE: Final = "best.yaml"
RESULT_FILE: Final = "search.json"
TRIALS: Final = "trials"


class SearchResult:
    """The result of a search for an experiment's fastest setup, loaded from its directory.

    `sim.run`, `sim.sweep` and `executor.run` accept the result in place of the winner's experiment file.
    Printing it gives a summary, and `details` gives the rest.

    If the search was interrupted after finding its winner, `confirmation` contains `is_interrupted`, and the
    verdict, changes and choices may be missing.

    Attributes:
        winner: A description of the winning setup.
        job: The path of the winner's experiment file.
        ranking: One row per setup, winner first, with its settings and its throughput in each round.
        confirmation: The throughputs of the winner and the original experiment on held-out seeds, with the
            `verdict`, its `cause` and its `cost_range`.
        changes: The gain from each change, applied cumulatively to the original experiment.
        choices: The original experiment, the winner and the alternatives, each with its metrics and `file`
            path.
    """

    def __init__(self, directory: Path | str) -> None:
        self.directory = folder_of("directory", directory)
        content = read_json(self.directory / RESULT_FILE)
        stored_version(content, self.directory / RESULT_FILE, newest=OUTPUT_VERSION)
        self.job = self.directory / BEST_FILE
        self.winner: str = content["ranking"][0]["setup"]
        self.ranking = pd.DataFrame(content["ranking"]).set_index("setup")
        self.confirmation: dict[str, Any] = migrated_confirmation(content["confirmation"])
        self.changes = pd.DataFrame(self.confirmation.get("changes", []))
        rows = self.confirmation.get("choices", [])
        located = [row | {"file": self.directory / row["file"] if "file" in row else None} for row in rows]
        self.choices = pd.DataFrame(located, index=[row["choice"] for row in rows])
        self._runs: dict[str, Run] = {}
        for name, cell in self.confirmation.get("cells", {}).items():
            if (self.directory / TRIALS / CELLS / cell / "turns.parquet").exists():
                self._runs[name] = Run.open(self.directory / TRIALS / CELLS / cell)

    def details(self) -> str:
        """Return the details that the printed summary omits, such as each setup's throughput by round."""
        unit, table = self._ranking()
        lines = [f"{len(self.ranking)} setups; {unit}", *columns_of_text(table, left=1, max_cell=120), ""]
        return "\n".join(
            [*lines, *wrapped(self._winner_paragraphs()), *detailed_lines(self.confirmation, self.directory)]
        )

    def plot_steps(
        self, *, window_s: tuple[float, float] | None = None, ax: Axes | Sequence[Axes] | None = None
    ) -> Figure:
        """Plot timelines of the baseline and the winner on one held-out seed.

        The plot is the same as that of `SweepResult.plot_steps`.
        """
        from libra.results.plots.steps import plot_steps

        if not self._runs:
            raise UserError(
                f"{self.directory}: has only the summaries of its runs; search again, in a new folder"
            )
        return plot_steps(self._runs, window_s=window_s, ax=ax)

    def plot_choices(self, *, ax: Axes | Sequence[Axes] | None = None) -> Figure:
        """Plot the throughput, its uncertainty and the GPU-hours of the winner and each alternative."""
        from sim.results.plots.choices import plot_choices

        if "choices" not in self.confirmation:
            raise UserError(f"{self.directory}: this search stored no choices; search again")
        return plot_choices(self.confirmation["choices"], ax)

    def report(self, out: str | Path | None = None) -> Path:
        """Write `report.html` into `out`, by default the search's folder, and return its path."""
        from sim.results.report import page
        from sim.results.report.parts import write_page
        from sim.searches.page import sections

        folder = report_folder(out, self.directory, "search")
        files: dict[str, bytes] = {}
        parts = sections(
            self.confirmation, self.directory, self._winner_paragraphs(), self._ranking(), self._runs, files
        )
        return write_page(folder, page.page(f"Search: {self.directory.absolute().name}", parts), files)

    def _ranking(self) -> tuple[str, list[list[str]]]:
        """Return the unit of the ranking table's values, and the table."""
        is_merged = bool(self.confirmation.get("merged_turns"))
        unit = "throughput with merged turns, in % of each round's best" if is_merged else "trained tokens/s"
        return unit, ranking_table(list(self.ranking["tokens_per_s"].items()), relative=is_merged)

    def _winner_paragraphs(self) -> list[str]:
        """Return the paragraphs that describe the winner. Those without stored values are left out."""
        found = self.confirmation
        winner = [
            f"winner: {self.winner}",
            found.get("policies", ""),
            found.get("tie", ""),
            *found.get("job", ()),
        ]
        texts = [found.get(key, "") for key in ("trainable", "throughput", "duration", "comparison")]
        texts += [
            found.get(key, "") for key in ("cause", "across_costs", "across_workloads", "training_data")
        ]
        texts += [f"workload: {found['workload']}" if "workload" in found else "", found.get("costs", "")]
        return [*search_warning_lines(found), *winner, *texts, *found.get("dropouts", ())]

    def __fspath__(self) -> str:
        """Return the path of the winner's experiment file, so that the result works as a path."""
        return str(self.job)

    def __str__(self) -> str:
        found = self.confirmation
        if not found.keys() >= {"gain", "changes", "choices", "launch"}:
            return "\n".join([*wrapped(self._winner_paragraphs()), *detailed_lines(found, self.directory)])
        return "\n".join(
            [*wrapped(search_warning_lines(found)), *answer_lines(self.winner, found, self.directory)]
        )

    def _repr_html_(self) -> str:
        return f"<pre>{escape(str(self))}</pre>"

    def __repr__(self) -> str:
        return f"SearchResult({str(self.directory)!r})"

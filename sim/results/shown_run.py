"""Formats one run as text, including the source of its timings, its warnings and its bottleneck."""

from collections.abc import Mapping
from html import escape

from libra.core.findings import with_code
from libra.core.presenting import shown_lines, warning_lines
from libra.migrations.findings import stored_notes
from libra.record.frames import Frame
from libra.record.summary.metrics import METRICS
from libra.results.run import RecordedRun
from sim.results.data.conditions import costs_line, job_statement
from sim.results.explaining.bottleneck import Bottleneck
from sim.results.explaining.explanation import mean_bottleneck
from sim.results.explaining.summary import (
    bottleneck_lines,
    closing_lines,
    conclusion_lines,
    duration_line,
    ending_of,
    main_metric_lines,
    run_warnings,
    wrapped,
)
from sim.results.labels import label, number
from sim.results.text import MAX_WIDTH, columns_of_text, markup, paragraphs


class ShownRun(RecordedRun):
    """A recorded run with the text summaries that its report needs."""

    @property
    def cell(self) -> str:
        """The run's label: `axis=point, ..., seed=n` within a sweep, or `seed=n` for a standalone run."""
        point: Mapping[str, str] = (self.manifest.get("cell") or {}).get("point", {})
        return ", ".join(
            f"{axis}={name}" for axis, name in {**point, "seed": self.manifest.get("seed")}.items()
        )

    @property
    def costs(self) -> str:
        """A line that says whether the run's timings were measured, looked up in a table or modelled analytically."""
        return costs_line([self.record])

    @property
    def job_summary(self) -> str:
        """A description of the job's main settings, marking those that Libra chose automatically.

        It covers the batch size, group size, staleness bound, samples in flight and GPU placement.
        """
        return "\n".join(job_statement([self.record]))

    @property
    def warnings(self) -> list[str]:
        """Warnings that the metrics may mislead, for example because work was dropped or prompts ran out.

        They also cover rejected work, settings that never took effect and ignored model limits.
        """
        return run_warnings(self.record)

    @property
    def bottleneck(self) -> Bottleneck | None:
        """The run's bottleneck and a setting to try. Use `str` to get it as a sentence."""
        return mean_bottleneck([self.record])

    def figures(self) -> Frame:
        """Return a readable table of the summary metrics, omitting unknown values.

        The columns are `metric`, `value` (text with its unit) and `meaning`.
        """
        import pandas as pd

        rows = []
        for metric, value in self.record.summary.items():
            if value == value:
                shown = label(metric)
                text = f"{number(value * shown.scale)} {shown.unit}".rstrip()
                rows.append((shown.name, text, METRICS[metric].doc if metric in METRICS else ""))
        return pd.DataFrame(rows, columns=["metric", "value", "meaning"])

    def table(self) -> str:
        """Return the summary metrics and warnings as text for a terminal."""
        rows = [[str(row.metric), str(row.value)] for row in self.figures().itertuples(index=False)]
        head = f"{self.name}, seed {self.manifest.get('seed')}: {ending_of(self.record)}"
        lines = columns_of_text([["metric", "value"], *rows], left=1, max_cell=MAX_WIDTH)
        notes = [*closing_lines(self.record), *warning_lines(self.warnings)]
        return "\n".join(
            [
                head,
                *wrapped([duration_line([self.record]), *self._training_job_lines()]),
                *lines,
                *wrapped(notes),
            ]
        )

    def _training_job_lines(self) -> list[str]:
        """Return lines on a real training job's mean reward, and on whether it was killed or is still running."""
        if self.manifest.get("world") != "executor" or not self.is_full:
            return []
        lines = shown_lines(with_code(stored_notes(self.manifest), "killed", "still_running"))
        rewards = self.trajectories.groupby("train_step")["reward"].mean()
        if means := [f"{mean:.3f} in step {step}" for step, mean in rewards.items()]:
            ends = dict.fromkeys((means[0], means[-1]))
            lines.append(f"reward: {', '.join(ends)}; {rewards.mean():.3f} over all steps of this attempt")
        return lines

    def __str__(self) -> str:
        """Return a short summary of the job, its main metrics and its warnings."""
        return "\n".join(
            [*wrapped(self._summary_lines()), *main_metric_lines(self.record), *wrapped(self._notes())]
        )

    def _summary_lines(self) -> list[str]:
        return [
            *conclusion_lines(self.record),
            *bottleneck_lines(self.record, hint=False),
            *self._training_job_lines(),
        ]

    def _notes(self) -> list[str]:
        more = "more: table(), summary, bottleneck or report()"
        return [self.costs, more, *warning_lines(self.warnings)]

    def _repr_html_(self) -> str:
        rows = [list(row) for row in self.figures().itertuples(index=False)]
        table = markup(["metric", "value", "meaning"], rows, caption=self.name)
        figures = "\n".join(main_metric_lines(self.record))
        return (
            f"{paragraphs(self._summary_lines())}<pre>{escape(figures)}</pre>{paragraphs(self._notes())}"
            f"<details><summary>All metrics</summary>{table}</details>"
        )

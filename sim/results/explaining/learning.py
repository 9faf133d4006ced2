"""Summarizes a real run's learning progress as text, for both the terminal and the report."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from libra.core.findings import with_code
from libra.core.ids import Ending
from libra.core.presenting import note_lines, warning_lines
from libra.migrations.findings import stored_notes
from libra.record.learning import (
    CUT_OFF_REMEDY,
    EVAL_FILE,
    OTHER_CURVES,
    REWARD,
    STEPS_FILE,
    Row,
    describe_agent_calls,
    describe_endings,
    describe_left_out,
    describe_sources,
    duration,
    endings_of,
    failures_of,
    has_fixed_lengths,
    is_cut_off,
    last_curve,
    limits_warning,
    metrics_of,
    read_curve,
)
from libra.record.reader import Run
from sim.results.data.conditions import setup_line
from sim.results.data.stored_job import job_of
from sim.results.explaining.explanation import mean_bottleneck
from sim.results.explaining.summary import ending_of, run_warnings, wrapped
from sim.results.text import columns_of_text

_PRINTED_STEPS: Final = 6


@dataclass(frozen=True, slots=True)
class Learning:
    """The training and evaluation curves of a real run, which may have been resumed.

    `steps` and `evaluations` are all rows of `steps.jsonl` and `eval.jsonl`. `run` is the record since the
    last resume.
    """

    steps: list[Row]
    evaluations: list[Row]
    run: Run

    @classmethod
    def read(cls, directory: Path, run: Run) -> "Learning | None":
        """Load a real run's learning curves, or return None if it has no step or evaluation.

        The result is also None for a directory that is not a real run's.
        """
        curves = [read_curve(directory / name) for name in (STEPS_FILE, EVAL_FILE)]
        # The run may have advanced since its record was read.
        if run.manifest["exit_reason"] == "running" and len(run.train_steps):
            last = run.train_steps["version"].max()
            curves = [[row for row in rows if row["version"] <= last] for rows in curves]
        found = cls([*curves[0]], [*curves[1]], run)
        return found if found.steps or found.evaluations else None

    def statements(self) -> dict[str, str]:
        """Return {heading: text} summaries of the run's first and last rewards and its progress."""
        curve = last_curve(self.evaluations)
        found = {
            "training reward": _first_and_last_reward(self.steps),
            "evaluation reward": _first_and_last_reward(curve),
        }
        if len(curve) < len(self.evaluations):
            found["evaluation reward"] += OTHER_CURVES
        if self.evaluations and (baseline := self.evaluations[-1].get("baseline_reward")) is not None:
            found["evaluation reward"] += f"; ignoring the question earns {baseline:.3f}"
        found["evaluation by source"] = describe_sources(curve[-1]) if curve else ""
        done, total = self.steps[-1]["version"] if self.steps else 0, job_of(self.run).total_steps
        found["progress"] = f"{done:,} of {total:,} steps"
        if (step_s := self.run.summary.get("step_s", 0.0)) > 0:
            found["progress"] += f" at {duration(step_s)} a step"
            found["progress"] += f"; the rest takes about {duration((total - done) * step_s)}" * (
                done < total
            )
        return {name: text for name, text in found.items() if text}

    def notes(self) -> list[str]:
        """Return footnotes for the learning curves.

        They cover why episodes ended, episodes excluded from the rewards, external agents' LLM calls, and
        settings changed on resume.
        """
        ended = [
            f"Episodes of {name} ended: {shares}"
            for name, rows in (("training", self.steps), ("the last evaluation", self.evaluations[-1:]))
            if (shares := describe_endings(endings_of(rows)))
        ]
        sentences = (describe_left_out(self.steps, self.evaluations), describe_agent_calls(self.steps))
        changed = with_code(stored_notes(self.run.manifest), "changed_at_resume")
        changes = [f"At a resume, {note}" for note in changed]
        return [each for each in (*ended, *sentences, *changes) if each]

    def warnings(self) -> list[str]:
        """Return warnings about problems that kept the run from learning."""
        found: list[str] = []
        of_all = f"of {len(self.steps):,} steps"
        if (count := sum(map(is_cut_off, self.steps))) and not has_fixed_lengths(self.run.config):
            found.append(f"every answer was cut off in {count:,} {of_all}; {CUT_OFF_REMEDY}")
        endings = endings_of(self.steps)
        if (at_limits := limits_warning(endings)) and not (found and endings.keys() == {Ending.TOKENS}):
            found.append(at_limits)
        count = sum((row.get("figures") or {}).get("num_tokens") == 0 for row in self.steps)
        if 2 * count > len(self.steps):
            found.append(
                f"{count:,} {of_all} had no token to train on, as when a group's rewards are all equal"
            )
        return found

    def table(self, most_steps: int) -> list[list[str]]:
        """Return a header and a row of metrics per train step, evenly subsampled to `most_steps`."""
        last, count = len(self.steps) - 1, min(most_steps, len(self.steps))
        shown = [self.steps[round(i * last / max(1, count - 1))] for i in range(count)]
        metrics = metrics_of(self.steps)
        rows = [[f"{row['version']}", *(metric.text(row) for metric in metrics)] for row in shown]
        return [["step", *(metric.name for metric in metrics)], *rows]

    def text(self, name: str) -> str:
        """Return the learning report for a terminal, with one table row per metric so that many fit."""
        manifest = self.run.manifest
        lines = [f"{name}: {setup_line([self.run])}; {ending_of(self.run)}"]
        lines = wrapped([*lines, *(f"{key}: {text}" for key, text in self.statements().items())])
        if self.steps:
            lines += ["", *columns_of_text(list(zip(*self.table(_PRINTED_STEPS), strict=True)), left=1), ""]
        notes = warning_lines((*self.warnings(), *run_warnings(self.run)))
        killed = with_code(stored_notes(manifest), "killed")
        notes += note_lines((*killed, *self.notes()))
        notes += [f"bottleneck: {found}"] if (found := mean_bottleneck([self.run])) else []
        return "\n".join([*lines, *wrapped(notes)])


def _first_and_last_reward(rows: Sequence[Row]) -> str:
    ends = dict.fromkeys(
        f"{REWARD.text(row)} at step {row['version']}"
        + (f" ({failures})" if (failures := failures_of(row)) else "")
        for row in (*rows[:1], *rows[-1:])
    )
    return ", ".join(ends)

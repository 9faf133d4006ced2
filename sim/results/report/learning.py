"""The first section of a real run's report, with rewards, warnings, learning curves and samples."""

from pathlib import Path
from typing import Final

from libra.record.derived.learning import KL
from libra.results.plots.style import svg_bytes
from sim.results.data.conditions import setting
from sim.results.explaining.learning import Learning
from sim.results.plots.learning import plot_panel, plotted_metrics
from sim.results.report import page
from sim.results.report.samples import sample_rollouts
from sim.results.text import markup

_MAX_STEPS: Final = 200
_PANEL_PX: Final = 360


def learning_section(learning: Learning, directory: Path) -> str:
    """Return the HTML of the report's learning section.

    Each curve is a separate image, so that a phone can stack them.
    """
    steps, evaluations = learning.steps, learning.evaluations
    metrics = plotted_metrics(steps, evaluations)
    panels = "".join(
        page.image(svg_bytes(plot_panel(metric, steps, evaluations)), metric.title, _PANEL_PX)
        for metric in metrics
    )
    notes = ["The curves cover all attempts."]
    if any(metric.source == "reward_parts" for metric in metrics):
        notes.append("The parts of the training reward are shown before their weights.")
    notes += ["Bars are one standard error over the evaluation's tasks."] * bool(evaluations)
    if KL not in metrics and not setting(learning.run, "executor.trainer.grpo.kl_coef"):
        notes.append("KL is measured only if executor.trainer.grpo.kl_coef is above 0.")
    head, *rows = learning.table(_MAX_STEPS)
    title = "Table of steps" + f" ({len(rows):,} of {len(steps):,})" * (len(rows) < len(steps))
    return page.section(
        "Learning",
        page.statements({name.capitalize(): f"{text}." for name, text in learning.statements().items()}),
        page.warnings(learning.warnings()),
        f'<div class="panels">{panels}</div>',
        page.notes([" ".join([*notes, *(f"{each}." for each in learning.notes())])]),
        f'<p class="note">{page.links(["figures/learning.svg", "figures/learning.png"])}</p>',
        page.details(title, page.scroll(markup(head, rows))) if rows else "",
        sample_rollouts(directory),
    )

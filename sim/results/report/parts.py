"""Building blocks shared by the reports of runs, sweeps, searches, comparisons and the benchmark."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.record.reader import Run
from libra.record.timeline import ACTION_COLUMNS, EVENT_COLUMNS, trace_json
from libra.results.plots.style import fix_layout, house_style, png_bytes, svg_bytes
from libra.results.steps import stragglers
from sim.results.labels import number
from sim.results.report import page
from sim.results.report.files import PAGE, TIMELINE, write_files
from sim.results.report.pictures import Picture, steps_picture
from sim.results.text import markup

MAX_TIMELINE_TURNS: Final = 150_000
"""The maximum number of turns in a trace. At about 900 bytes per turn, viewers cannot open larger files."""
_STRAGGLER_COLUMNS: Final = {
    "trajectory_id": "trajectory",
    "output_tokens": "its tokens",
    "batch_median_tokens": "the batch's median",
    "num_turns": "turns",
    "batch_p90_s": "90 % had finished [s]",
    "finished_s": "it finished [s]",
    "train_started_s": "the step began [s]",
}


def render(picture: Picture, files: dict[str, bytes]) -> str:
    """Add a figure's PNG and SVG to `files`, and return its HTML.

    The HTML embeds the SVG, except for timelines, which are dense and use the PNG.
    """
    png, svg = (f"figures/{picture.name}.{ending}" for ending in ("png", "svg"))
    fix_layout(picture.figure)
    files[png] = png_bytes(picture.figure)
    files[svg] = svg_bytes(picture.figure)
    width = int(picture.figure.get_size_inches()[0] * 100)
    return page.figure(
        files[png if picture.place == "timelines" else svg], picture.caption, width, (svg, png)
    )


def stragglers_table(title: str, run: Run) -> str:
    """Return a collapsed HTML table of the last trajectory to finish in each train step."""
    if not _is_full(run) or run.train_steps.empty:
        return ""
    found = stragglers(run.trajectories, run.train_steps)[list(_STRAGGLER_COLUMNS)]
    rows = [[step, trajectory, *map(number, rest)] for step, trajectory, *rest in found.itertuples(name=None)]
    table = markup(["step", *_STRAGGLER_COLUMNS.values()], rows)
    return page.details(f"The straggler of each step: {title}", page.scroll(table))


def traces(runs: Mapping[str, Run]) -> dict[str, bytes]:
    """Return the runs' Perfetto traces by file name, skipping summary-only and very large runs."""
    return {
        name: trace_json(run, run.columns("events", EVENT_COLUMNS), run.columns("actions", ACTION_COLUMNS))
        for name, run in runs.items()
        if _is_full(run) and len(run.turns) <= MAX_TIMELINE_TURNS
    }


@house_style
def explanation(runs: Mapping[str, Run], files: dict[str, bytes], suffix: str = "") -> list[str]:
    """Return HTML with the runs' timeline figure, stragglers and links to Perfetto traces.

    The figure and traces are added to `files`, with `suffix` in their names.
    """
    if not runs or not all(map(_is_full, runs.values())):
        return [
            page.notes(["The runs were recorded as summaries only, so there is no picture of their steps."])
        ]
    ends = ["", "_arm", *(f"_arm{place}" for place in range(2, len(runs)))]
    names = [TIMELINE.replace(".", f"{suffix}{end}.") for end in ends]
    traced = traces(dict(zip(names, runs.values(), strict=False)))
    files |= traced
    picture = steps_picture(
        runs, suffix
    )  # Loads every run's turns, so it follows the traces' peak of memory.
    tables = [stragglers_table(title, run) for title, run in runs.items()]
    return [
        render(picture, files),
        *tables,
        f"<p>For ui.perfetto.dev, in this order: {page.links(traced)}</p>",
    ]


def write_page(target: Path, html: str, files: Mapping[str, bytes]) -> Path:
    """Write or replace the report in `target` and return its HTML file's path, or raise UserError."""
    try:
        write_files(target, {**files, PAGE: html.encode()})
    except OSError as error:
        raise UserError(f"{target}: cannot be written ({error.strerror}); give another --out") from error
    return target / PAGE


def _is_full(run: Run) -> bool:
    return run.manifest.get("level") == "full"

"""Writes the report of a run or sweep.

Guarantees that the page stands alone (no file beside it is needed, nothing is fetched), that equal inputs give
equal bytes on one machine, and that what a summary-only recording cannot show is named and not left blank.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from libra.core.errors import UserError
from libra.record.frames import Frame, step_times
from libra.record.results._plots.style import fix_layout, png_bytes, svg_bytes
from libra.record.timeline import write_trace
from sim.results import RunResult, SweepResult, open_result
from sim.results._explaining.learning import Learning
from sim.results.report import page
from sim.results.report._decisions import decisions_table
from sim.results.report._learning import learning_section
from sim.results.report.files import PAGE, TIMELINE, csv_bytes, write_files
from sim.results.report.pictures import MAX_CDF_FIGURES, Picture, run_pictures, shown_cells, sweep_pictures
from sim.results.report.sections import provenance, run_sections, sweep_sections

MAX_TIMELINE_TURNS: Final = 100_000
"""More make a file that trace viewers do not open (about 600 bytes a turn)."""

__all__ = ["MAX_CDF_FIGURES", "MAX_TIMELINE_TURNS", "Picture", "write_report"]


def write_report(directory: Path | str, out: Path | str | None = None) -> Path:
    """Write the report of the run or sweep in `directory` into `out` (by default beside the data).

    Returns the path of `report.html`. UserError for a directory that holds neither, for damaged files, for a place
    that cannot be written, and for a file of the user's that the report would overwrite.
    """
    result = open_result(directory)
    target = Path(directory if out is None else out)
    is_run = isinstance(result, RunResult)
    cells = [("", "", result)] if is_run else shown_cells(result)
    traced = {TIMELINE.replace(".", f"{suffix}."): run for suffix, _, run in cells}
    files: dict[str, bytes] = {}
    figures: defaultdict[str, str] = defaultdict(str)
    for picture in run_pictures(result, Path(directory)) if is_run else sweep_pictures(result):
        figures[picture.place] += _render(picture, files)
    if is_run and (learning := Learning.read(Path(directory), result.record)):
        figures["learning"] = learning_section(learning, Path(directory))
    figures["figures"] += page.notes(_remarks(result, traced))
    figures["decisions"] = decisions_table([run for run in traced.values() if run.is_full])
    tables = {f"tables/{name}.csv": csv_bytes(frame) for name, frame in _tables(result) if not frame.empty}
    sections = run_sections(result, figures) if is_run else sweep_sections(result, figures)
    html = page.page(result.name, [*sections, page.section("Data", page.links(tables)), *provenance(result)])
    try:
        for name, run in traced.items():
            if run.is_full and len(run.turns) <= MAX_TIMELINE_TURNS:
                files[name] = _timeline(run)
        write_files(target, {**files, **tables, PAGE: html.encode()})
    except OSError as error:
        raise UserError(f"{target}: cannot be written ({error.strerror}); give another --out") from error
    return target / PAGE


def _render(picture: Picture, files: dict[str, bytes]) -> str:
    """Add the picture's files and return its HTML. The page shows SVG, except for the dense timelines."""
    png, svg = (f"figures/{picture.name}.{ending}" for ending in ("png", "svg"))
    fix_layout(picture.figure)
    files[png] = png_bytes(picture.figure)
    files[svg] = svg_bytes(picture.figure)
    width = int(picture.figure.get_size_inches()[0] * 100)
    return page.figure(
        files[png if picture.place == "timelines" else svg], picture.caption, width, (svg, png)
    )


def _tables(result: RunResult | SweepResult) -> Iterator[tuple[str, Frame]]:
    if isinstance(result, SweepResult):
        yield "differences", result.comparison()
        yield "cells", result.frame
    else:
        yield "summary", result.summary.dropna().rename("value").rename_axis("metric").reset_index()
        if result.is_full and len(result.train_steps):
            yield "train_steps", step_times(result.record).reset_index()
    yield "gpu_time", result.gpu_time().add_suffix(" [GPU-s]").rename_axis("arm").reset_index()


def _timeline(run: RunResult) -> bytes:
    with TemporaryDirectory(prefix="libra-") as folder:
        write_trace(run.record, run.record.events, Path(folder) / TIMELINE)
        return (Path(folder) / TIMELINE).read_bytes()


def _remarks(result: RunResult | SweepResult, traced: Mapping[str, RunResult]) -> list[str]:
    if not any(run.is_full for run in traced.values()):
        return [
            "Recorded as summaries only: no Gantt chart, no utilisation, no latency distribution and no "
            "timeline.json. Record with level full to have them."
        ]
    lines: list[str] = []
    if isinstance(result, SweepResult) and len(result.places()) > MAX_CDF_FIGURES:
        lines.append(
            f"Latency is shown for {MAX_CDF_FIGURES} of the {len(result.places())} combinations of "
            f"{', '.join(result.other_axes)}."
        )
    for name, run in traced.items():
        if len(run.turns) > MAX_TIMELINE_TURNS:
            lines.append(
                f"No {name}: the run has {len(run.turns):,} turns, and trace viewers open about "
                f"{MAX_TIMELINE_TURNS:,}."
            )
        elif isinstance(result, SweepResult):
            lines.append(f"{name} is of cell {run.cell}; open it in ui.perfetto.dev or chrome://tracing.")
        else:
            lines.append(f"{name} opens in ui.perfetto.dev or chrome://tracing.")
    return lines

"""Building blocks shared by the reports of runs, sweeps, searches, comparisons and the benchmark."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal, TypeAlias

from matplotlib.figure import Figure

from libra.core.errors import UserError
from libra.record.reader import Run
from libra.record.timeline import ACTION_COLUMNS, EVENT_COLUMNS, trace_json
from libra.results.plots.steps import plot_steps
from libra.results.plots.style import fix_layout, house_style, png_bytes, svg_bytes
from libra.results.steps import stragglers
from sim.results.data.sweep import status_of
from sim.results.explaining.explanation import featured
from sim.results.explaining.learning import Learning
from sim.results.labels import number
from sim.results.plots.learning import plot_learning
from sim.results.regret import regret_rows
from sim.results.report import page
from sim.results.report.files import PAGE, TIMELINE, write_files
from sim.results.shown_run import ShownRun
from sim.results.shown_sweep import AnySweep
from sim.results.text import markup

MAX_CDF_FIGURES: Final = 4
_MAX_GPU_TIME_BARS: Final = 24

Place: TypeAlias = Literal["differences", "gpu_time", "timelines", "figures", "regret", "learning", "sources"]
_STEPS: Final = (
    "Each replica's requests over time, under the trainer's work. The black line is the trajectory that a step "
    "waited for, and it is dotted while no replica has it. A white row is a replica that sleeps or is not there."
)
_GPU_TIME: Final = (
    "Every GPU counts for the whole run, so a shorter bar is a run that ended sooner. An engine step counts as "
    "decode however small its batch; prefill and recompute are what they add to it."
)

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


@dataclass(frozen=True, slots=True)
class Picture:
    """A report figure, with its file stem, caption and page section."""

    name: str
    caption: str
    figure: Figure
    place: Place = "figures"


def run_pictures(run: ShownRun, learning: Learning | None) -> Iterator[Picture]:
    """Yield the figures for a run's report, with the `learning` curves of a real run."""
    if learning:
        yield Picture(
            "learning", "Learning curves.", plot_learning(learning.steps, learning.evaluations), "learning"
        )
    if not run.gpu_time().empty:
        yield Picture("gpu_time", _GPU_TIME, run.plot_gpu_time(), "gpu_time")
    if run.sources["trained_share"].count():
        caption = "Dropped samples include those that a filter skipped. The rest is of trained samples."
        yield Picture("sources", caption, run.plot_sources(), "sources")
    if run.is_full and len(run.turns):
        yield from _timelines([("", "", run)])
        yield Picture("latency_cdf", "Turn latency by TP size, and its tail.", run.plot_latency_cdf())


def sweep_pictures(sweep: AnySweep) -> Iterator[Picture]:
    """Yield all report figures that can be drawn from the sweep's finished runs."""
    row = featured(sweep)
    if any(each.num_pairs for each in sweep.differences()):
        caption = "Each arm against the baseline on the same seeds. An open circle has no verdict."
        yield Picture("differences", caption, sweep.plot_differences(), "differences")
    few = len(list(sweep.file.points())) <= _MAX_GPU_TIME_BARS
    points = None if few else row.points if row else [{}]
    if not sweep.gpu_time(points).empty:
        yield Picture("gpu_time", f"Means over seeds. {_GPU_TIME}", sweep.plot_gpu_time(points), "gpu_time")
    yield from _timelines(shown_cells(sweep))
    if sweep.frame["status"].eq("finished").any():
        yield Picture(
            "throughput",
            "The sweep's metric by arm. These intervals are not paired: two that overlap can still differ on "
            "every seed.",
            sweep.plot_throughput(),
        )
    if regret_rows(sweep):
        caption = "Makespan: the bound that no policy undercuts, the oracle where the sweep has it, and the policies."
        yield Picture("regret", caption, sweep.plot_regret(), "regret")
    if sweep.representative() is None:
        return
    for index, others in enumerate(sweep.places()[:MAX_CDF_FIGURES]):
        place = ", ".join(f"{axis}: {name}" for axis, name in others.items())
        yield Picture(
            f"latency_cdf_{index}" if index else "latency_cdf",
            f"Turn latency by {sweep.axis or 'sweep'}, all seeds together{f', {place}' if place else ''}.",
            sweep.plot_latency_cdf(ax=None, **others),
        )


def shown_cells(sweep: AnySweep) -> list[tuple[str, str, ShownRun]]:
    """Return (file suffix, caption, run) for the runs that a sweep's report shows in detail.

    If possible, these are the baseline and the variant of most interest (usually the winner), on the same
    seed.
    """
    if row := featured(sweep):
        base, arm = ({run.manifest["seed"]: run for run in sweep.runs(point)} for point in row.points)
        for seed in sweep.file.seeds:
            pair = [runs[seed] for runs in (base, arm) if seed in runs]
            if len(pair) == 2 and all(run.is_full and status_of(run) == "finished" for run in pair):
                role = "Winner" if row.verdict == "better" else "Compared arm"
                return [
                    ("", f"Baseline, {pair[0].cell}. ", pair[0]),
                    ("_arm", f"{role}, {pair[1].cell}. ", pair[1]),
                ]
    shown = sweep.representative()
    return [("", f"Cell {shown.cell}. ", shown)] if shown else []


def _steps_picture(runs: Mapping[str, Run], suffix: str = "") -> Picture:
    """Return a timeline figure of training and rollout activity for `runs`, which are keyed by title."""
    return Picture(f"steps{suffix}", _STEPS, plot_steps(runs), "timelines")


def _timelines(cells: list[tuple[str, str, ShownRun]]) -> Iterator[Picture]:
    """Yield a timeline figure of the runs, then their GPU allocation plots, on a common time axis."""
    cells = [cell for cell in cells if len(cell[2].turns)]
    window_s = (0.0, max(run.record.end_s for _, _, run in cells)) if len(cells) > 1 else None
    if cells:
        yield _steps_picture({which.rstrip(". ") or run.name: run.record for _, which, run in cells})
    for suffix, which, run in cells:
        if len(run.record.pools) > 1:
            caption, figure = "Who has the GPUs, as that changed.", run.plot_pools()
            if window_s is not None:
                for ax in figure.axes:
                    ax.set_xlim(*window_s)
            yield Picture(f"pools{suffix}", which + caption, figure, "timelines")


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
    if not run.is_full or run.train_steps.empty:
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
        if run.is_full and len(run.turns) <= MAX_TIMELINE_TURNS
    }


@house_style
def explanation(runs: Mapping[str, Run], files: dict[str, bytes], suffix: str = "") -> list[str]:
    """Return HTML with the runs' timeline figure, stragglers and links to Perfetto traces.

    The figure and traces are added to `files`, with `suffix` in their names.
    """
    if not runs or not all(run.is_full for run in runs.values()):
        return [
            page.notes(["The runs were recorded as summaries only, so there is no picture of their steps."])
        ]
    ends = ["", "_arm", *(f"_arm{place}" for place in range(2, len(runs)))]
    names = [TIMELINE.replace(".", f"{suffix}{end}.") for end in ends]
    traced = traces(dict(zip(names, runs.values(), strict=False)))
    files |= traced
    # This loads every run's turns, so it comes after the traces' peak of memory.
    picture = _steps_picture(runs, suffix)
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

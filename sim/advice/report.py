"""Writes the output of `libra advise`: an HTML report, and files for running the suggested configs.

A setup's file is the user's script or config with the suggested settings applied, or a job for Libra's executor.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from html import escape
from itertools import groupby
from pathlib import Path
from typing import Final

from libra.core.errors import ANOTHER_OUT, UserError
from libra.record.directory import report_files
from libra.system.outputs import refuse_inputs
from sim.advice.result import Advice, Option
from sim.advice.wording import diagnosis_table, gains_text, legend_of, summary_of
from sim.results.report import page
from sim.results.report.files import PAGE, TIMELINE, write_files
from sim.results.text import markup

_COLOURS: Final = ("#0072B2", "#E69F00", "#009E73", "#CC79A7")
_FIRST_COLUMNS: Final = ("setup", "staleness", "GPUs", "hours", "cost", "time")
"""The table columns that are moved to the front, so that they are visible on a phone."""
_STYLE: Final = "<style>pre { white-space: pre-wrap; }</style>"


def write_advice(
    advice: Advice,
    folder: Path,
    renders: Mapping[str, Callable[[Path], str | None]],
    inputs: Collection[Path],
) -> None:
    """Write each setup's file and the HTML report to `folder`, replacing any earlier advice.

    `inputs` are the user's files, which must not be overwritten. On UserError, nothing is changed.
    """
    check_folder(folder, inputs)
    files = {
        name: (render(folder) or "").encode("utf-8", "surrogateescape") for name, render in renders.items()
    }
    write_files(folder, files | {PAGE: _page(advice).encode("utf-8", "replace")})
    advice.folder = folder


def check_folder(folder: Path, inputs: Collection[Path]) -> None:
    """Raise UserError if writing advice to `folder` would replace an input file or a run's report."""
    if folder.exists() and not folder.is_dir():
        raise UserError("is not a folder", place=folder, fix=ANOTHER_OUT)
    earlier = report_files(folder)
    refuse_inputs(earlier, inputs)
    if any(path.suffix == ".png" or path.name == TIMELINE for path in earlier):
        raise UserError("holds the report of a run or sweep", place=folder, fix=ANOTHER_OUT)


def _page(advice: Advice) -> str:
    has_price, fit = advice.job["price"] is not None, advice.calibration
    sizes = [["setup", "trainer", "GPUs", "step s", "hours", "GPU-hours", *["cost"] * has_price]]
    for each in advice.scaling:
        figures = (f"{value:,.1f}" for value in (each.step_s, each.hours, each.gpu_hours))
        sizes.append(
            [each.name, each.trainer, str(each.gpus), *figures, *[f"{each.cost or 0:,.0f}"] * has_price]
        )
    caption = (
        "Points are labelled with their GPUs, and all have the same batch. Other sizes have the step model's "
        "best setup, and are rougher; give one as --gpus for its flags. Bars show 80 % ranges."
    )
    settings = "\n".join(f"{key}={value}" for key, value in advice.settings.items())
    parts = [
        _STYLE,
        f"<p><b>{escape(summary_of(advice))}</b></p>",
        _changes(advice.options[advice.advised]) if advice.advised else "",
        page.warnings(advice.warnings),
        page.section("The log", _table(diagnosis_table(fit)), page.notes(fit["findings"])) if fit else "",
        page.section("Setups", _table(advice.table()), page.notes([legend_of(advice)])),
        page.statements({"Left out": advice.reweighting} if advice.reweighting else {}),
        page.section(
            "Time against cost", page.figure(_time_against_cost(advice), caption, 560), _table(sizes)
        ),
        page.section("The job", page.statements(advice.understood())),
        page.section(
            "Other setups",
            *(_changes(each) for i, each in enumerate(advice.options) if i not in (0, advice.advised)),
        ),
        page.section("Settings that were read", f"<pre>{escape(settings)}</pre>" * bool(settings)),
    ]
    return page.page(f"Advice for {advice.job['model']} on {advice.job['gpus']} {advice.job['gpu']}", parts)


def _table(rows: list[list[str]]) -> str:
    order = sorted(range(len(rows[0])), key=lambda i: i > 0 and rows[0][i] not in _FIRST_COLUMNS)
    head, *body = ([row[i].replace("* ", "*\N{NO-BREAK SPACE}") for i in order] for row in rows)
    return page.scroll(markup(head, body))


def _changes(option: Option) -> str:
    title = escape(f"{option.name}, staleness {option.staleness}")
    changes = escape("\n".join(option.changes) or "no changes")
    gains = page.notes(filter(None, [gains_text(option)]))
    return (
        f"<p><b>{title}</b> {page.links([option.file] if option.file else [])}</p><pre>{changes}</pre>{gains}"
    )


def _time_against_cost(advice: Advice) -> bytes:
    """Draw the time-versus-cost chart as raw SVG, since importing matplotlib would take a fifth of the run."""
    has_price, own = advice.job["price"] is not None, advice.job["framework"]
    single = [
        each for i, each in enumerate(advice.options) if each.step_s and (not i or each.framework != own)
    ]
    series = {
        name: [
            (each.hours or 0.0, (each.cost if has_price else each.gpu_hours) or 0.0, each) for each in group
        ]
        for name, group in groupby([*advice.scaling, *single], lambda each: each.name)
    }
    points = [point for group in series.values() for point in group]
    xs = _ticks(max(_hours_range(each)[1] for _, _, each in points))
    ys = _ticks(max(cost for _, cost, _ in points))

    def at(hours: float, cost: float) -> tuple[int, int]:
        return round(60 + 395 * hours / xs[-1]), round(320 - 290 * cost / ys[-1])

    def text(x: int, y: int, words: object, anchor: str = "middle", colour: str = "#333") -> str:
        return f'<text x="{x}" y="{y}" text-anchor="{anchor}" fill="{colour}">{escape(str(words))}</text>'

    def line(ends: Iterable[tuple[int, int]], colour: str, width: float = 1) -> str:
        path = " ".join(f"{x},{y}" for x, y in ends)
        return f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="{width}"/>'

    parts = [text(255, 360, f"hours for {advice.job['steps']:,} steps")]
    parts += [text(8, 17, "cost" if has_price else "GPU-hours", "start")]
    for x in xs:
        parts += [line((at(x, 0), at(x, ys[-1])), "#ddd"), text(at(x, 0)[0], 340, f"{x:,.10g}")]
    for y in ys:
        parts += [line((at(0, y), at(xs[-1], y)), "#ddd"), text(54, at(0, y)[1] + 4, f"{y:,.10g}", "end")]
    for i, (colour, (name, group)) in enumerate(zip(_COLOURS, series.items(), strict=False)):
        parts += [text(30 + 225 * (i % 2), 386 + 22 * (i // 2), f"● {name}", "start", colour)]
        parts += [line((at(hours, cost) for hours, cost, _ in group), colour, 2)]
        for hours, cost, each in group:
            x, y = at(hours, cost)
            parts += [line((at(end, cost) for end in _hours_range(each)), colour, 0.6)]
            parts += [f'<circle cx="{x}" cy="{y}" r="4" fill="{colour}"/>']
            parts += [text(x + 6, y - 6, each.gpus, "start", colour)]
    head = '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 480 420" font-family="sans-serif" font-size="15">'
    return f"{head}{''.join(parts)}</svg>".encode()


def _hours_range(option: Option) -> list[float]:
    step_s = option.step_s or 1.0
    return [(option.hours or 0.0) * end_s / step_s for end_s in option.step_range_s or (step_s, step_s)]


def _ticks(most: float) -> list[float]:
    """Return round axis ticks from 0 to at least `most`."""
    unit = 10.0 ** math.floor(math.log10(most / 5)) if most > 0 else 1.0
    step = next(factor * unit for factor in (1, 2, 5, 10) if 6 * factor * unit >= most)
    return [i * step for i in range(max(1, math.ceil(most / step)) + 1)]

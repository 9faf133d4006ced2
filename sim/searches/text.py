"""Formats a search's winner, warnings, config changes and alternatives as text and tables, from `search.json`."""

from collections.abc import Mapping, Sequence
from math import prod
from pathlib import Path
from shlex import quote
from typing import Any, Final, TypeAlias

from libra.core.names import listed
from libra.core.presenting import warning_lines
from sim.results.explaining.summary import wrapped
from sim.results.judging import MARGIN_PERCENT
from sim.results.labels import number
from sim.results.text import columns_of_text

Row: TypeAlias = Mapping[str, Any]
Table: TypeAlias = list[list[str]]

_MAX_CAUSES: Final = 3
CHANGES_TITLE: Final = "what each change adds to those above it"
LEGEND: Final = (
    "Gain: in trained tokens/s, against the first row, with its 95 % interval over seeds. Range: of the winner's "
    "gain, if the simulator's costs or a preset's times and lengths are off. Sandboxes: the most that are live at "
    "once. Age: the mean of the trained samples, in steps; its effect on learning is not simulated."
)
_UNDECIDED_MARK: Final = "~"
_UNDECIDED_LEGEND: Final = (
    f"{_UNDECIDED_MARK} marks a gain within the seeds' noise; --details shows the intervals"
)

INTERRUPTED: Final = "the search was interrupted after it had found its winner; run it again to continue"


def changes_table(changes: Sequence[Row]) -> Table:
    """Return a table, with a header row, of the gain from each config change."""
    table = [["change", "gain", "tokens/s"]]
    for row in changes:
        name = row["change"] + " (Libra's default)" * row["lifts_default"]
        table.append([name, _percent(row["gain_percent"], 1), _count(row["tokens_per_s"])])
    return _without_empty_columns(table)


def _causes_line(changes: Sequence[Row]) -> str:
    """Return a line listing the config changes with the largest effects, or "" if there are none."""
    ranked = sorted(changes, key=lambda row: -abs(row["gain_percent"]))
    parts = [f"{name} {gain}" for name, gain, *_ in changes_table(ranked[:_MAX_CAUSES])[1:]]
    if others := ranked[_MAX_CAUSES:]:
        parts.append(f"{len(others)} more {_percent(_combined_gain_percent(others), 1)}")
    return f"causes: {'; '.join(parts)}" if parts else ""


def main_cause(changes: Sequence[Row]) -> str:
    """Return a sentence on the main cause of the winner's gain, or "" if there is none.

    If Libra's default settings slowed the baseline, the sentence names those. Otherwise it names the config
    change with the largest gain.
    """
    lifted = [row for row in changes if row["lifts_default"] and row["gain_percent"] >= MARGIN_PERCENT]
    if lifted:
        others = [row for row in changes if row not in lifted]
        rest = f", and all other changes {_percent(_combined_gain_percent(others), 1)}" if others else ""
        return (
            f"Libra's own defaults held the baseline back: {listed(row['change'] for row in lifted)} "
            f"give{'s' * (len(lifted) == 1)} {_percent(_combined_gain_percent(lifted), 1)}{rest}."
        )
    largest = max(changes, key=lambda row: row["gain_percent"], default=None)
    if largest is None or largest["gain_percent"] < MARGIN_PERCENT:
        return ""
    kind = "The change that adds most" if len(changes) > 1 else "The one change with an effect"
    return f"{kind} is {largest['change']} ({_percent(largest['gain_percent'], 1)})."


def best_choices(choices: Sequence[Row]) -> str:
    """Describe the fastest and the cheapest alternative setup, omitting either if it is the winner."""
    winner, *others = (row for row in choices if "file" in row)
    fastest = max([winner, *others], key=lambda row: row["tokens_per_s"])
    cheapest = min([winner, *others], key=lambda row: row["gpu_hours"])
    sentences: list[str] = []
    if fastest is not winner:
        ratio = fastest["tokens_per_s"] / winner["tokens_per_s"]
        sentences.append(
            f'The fastest choice is "{fastest["choice"]}", with {ratio:.2f} times the winner\'s throughput, on '
            f"samples that are {fastest['staleness_mean']:.1f} steps old."
        )
        if _is_undecided(fastest):
            sentences.append("Its gain is within the seeds' noise.")
    if cheapest is not winner and cheapest is not fastest:
        gpus = f"{cheapest['num_gpus']:,} GPU{'s' * (cheapest['num_gpus'] > 1)}"
        sentences.append(
            f'The cheapest choice is "{cheapest["choice"]}", on {gpus}, with '
            f"{number(cheapest['gpu_hours'])} GPU-hours against the winner's {number(winner['gpu_hours'])}."
        )
    return " ".join(sentences)


def choices_table(choices: Sequence[Row]) -> Table:
    """Return a table, with a header row, of the metrics of the baseline, winner and alternatives."""
    table = [
        ["choice", "GPUs", "sandboxes", "tokens/s", "gain", "interval", "range", "age", "hours", "GPU-hours"]
    ]
    for row in choices:
        gain = [_percent(row["gain_percent"], 0) if "gain_percent" in row else ""]
        gain += [
            _format_interval(row, "low_percent", "high_percent"),
            _format_interval(row, "cost_low_percent", "cost_high_percent"),
        ]
        sizes = [f"{row['num_gpus']:,}", _count(row.get("live_sandboxes")), f"{row['tokens_per_s']:,.0f}"]
        times = [f"{row['staleness_mean']:.1f}", number(row["hours"]), number(row["gpu_hours"])]
        table.append([row["choice"], *sizes, *gain, *times])
    return _without_empty_columns(table)


def _short_choices_table(choices: Sequence[Row]) -> Table:
    """Return a compact `choices_table`, with fewer metrics and each setup's file name.

    It has no intervals, so a gain whose interval includes zero is marked. See `_undecided_legend`.
    """
    table = choices_table(choices)
    for cells, row in zip(table[1:], choices, strict=True):
        if _is_undecided(row):
            gain = table[0].index("gain")
            cells[gain] = _UNDECIDED_MARK + cells[gain]
    kept = [number for number, name in enumerate(table[0]) if name not in ("interval", "range", "hours")]
    files = ["file", *(row.get("file", "") for row in choices)]
    return [[row[0], file, *(row[n] for n in kept[1:])] for row, file in zip(table, files, strict=True)]


def _undecided_legend(choices: Sequence[Row]) -> str:
    """Return the line that explains the marks in `_short_choices_table`, or "" if it has none."""
    return _UNDECIDED_LEGEND if any(map(_is_undecided, choices)) else ""


def files_table(choices: Sequence[Row]) -> Table:
    """Return a table, with a header row, of each recommended setup and its experiment file."""
    rows = [[row["choice"], row["file"], row["setup"]] for row in choices if "file" in row]
    return [["choice", "file", "setup"], *rows]


def launch_line(launch: Mapping[str, str], directory: Path) -> str:
    """Return the sentence with the launch command, with the file's path in `directory` filled in."""
    return launch["sentence"].replace("{}", quote(str(directory / launch["file"])))


def detailed_lines(confirmation: Row, directory: Path) -> list[str]:
    """Format the config changes, alternative setups and launch command as lines of text.

    Parts that the search did not store are skipped.
    """
    lines: list[str] = []
    if len(changes := confirmation.get("changes", ())) > 1:
        lines += ["", CHANGES_TITLE, *columns_of_text(changes_table(changes), left=1, max_cell=80)]
    lines += wrapped([main_cause(changes)])
    if len(choices := confirmation.get("choices", ())) > 2 or confirmation.get("choice_notes"):
        lines += [
            "",
            *wrapped([confirmation["sample"]]),
            *columns_of_text(choices_table(choices), 1, max_cell=40),
        ]
        lines += wrapped(f"{file}: {setup}" for _, file, setup in files_table(choices)[1:])
        lines += wrapped([LEGEND, *confirmation["choice_notes"], best_choices(choices)])
    return [*lines, launch_line(confirmation["launch"], directory)] if "launch" in confirmation else lines


def _is_undecided(row: Row) -> bool:
    return row.get("verdict") == "undecided"


def _without_empty_columns(table: Table) -> Table:
    columns = [column for column in zip(*table, strict=True) if any(column[1:]) or len(column) == 1]
    return [list(row) for row in zip(*columns, strict=True)]


def _count(value: float | None) -> str:
    return "" if value is None else f"{value:,.0f}"


def _combined_gain_percent(changes: Sequence[Row]) -> float:
    return 100 * (prod(1 + row["gain_percent"] / 100 for row in changes) - 1)


def _percent(value: float, digits: int) -> str:
    return f"{value:+z.{digits}f} %"


def _format_interval(row: Row, low: str, high: str) -> str:
    """Format a gain's interval, raising an impossible low end, which very few seeds can give, to -100 %."""
    return f"{max(-100, row[low]):+z.0f} to {row[high]:+z.0f} %" if low in row else ""


def search_warning_lines(found: Row) -> list[str]:
    """Return the warning lines for a search's result `found`, as stored in `search.json`."""
    lines = [*found.get("warnings", ()), found.get("caveat", "")]
    if "data_difference" in found:
        lines.append(f"the winner trains on other data than the experiment: {found['data_difference']}")
    return warning_lines(filter(None, lines))


def winner_lines(winner: str, found: Row) -> list[str]:
    """Format the winning configuration, its gain and throughput, and the workload used.

    Args:
        found: The search's result, as stored in `search.json`.
    """
    basis = f"workload: {found['workload']}"
    simulated = f"{found['throughput']}; simulated times may be {found['step_error_percent']:g} % off"
    return [f"winner: {winner}", *wrapped([found.get("duration", ""), found["gain"], simulated, basis])]


def reason_lines(found: Row) -> list[str]:
    """Format the causes of the winning configuration's gain, and how certain that gain is."""
    because = f", because {found['doubt']}" if "doubt" in found else ""
    verdict = f"verdict: {found['verdict']}{because}; {found['range']}" if "range" in found else ""
    return wrapped([_causes_line(found["changes"]), verdict])


def closing_lines(found: Row, directory: Path) -> list[str]:
    """Return the table of the baseline, the winner and its alternatives, followed by the launch command."""
    table = columns_of_text(_short_choices_table(found["choices"]), left=2, max_cell=40)
    notes = wrapped([_undecided_legend(found["choices"]), found["trainable"]])
    return ["", *table, *notes, launch_line(found["launch"], directory)]


def answer_lines(winner: str, found: Row, directory: Path) -> list[str]:
    """Return the full search summary: the winner, the causes of its gain and the alternatives."""
    lines = [*winner_lines(winner, found), *reason_lines(found), *closing_lines(found, directory)]
    return [*lines, INTERRUPTED] if found.get("is_interrupted") else lines

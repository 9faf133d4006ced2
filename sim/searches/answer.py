"""The one-screen summary of a configuration search, printed in three parts as results arrive."""

from pathlib import Path
from typing import Final

from sim.results.explaining.summary import wrapped
from sim.results.text import columns_of_text
from sim.searches.tables import Row, causes_line, launch_line, short_choices_table, undecided_legend

INTERRUPTED: Final = "the search was interrupted after it had found its winner; run it again to continue"


def warning_lines(found: Row) -> list[str]:
    """Return the warning lines for a search's result `found`, as stored in `search.json`."""
    lines = [*found.get("warnings", ()), found.get("caveat", "")]
    if "data_difference" in found:
        lines.append(f"the winner trains on other data than the experiment: {found['data_difference']}")
    return [f"warning: {line}" for line in lines if line]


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
    return wrapped([causes_line(found["changes"]), verdict])


def closing_lines(found: Row, directory: Path) -> list[str]:
    """Return the table of the winner and its alternatives, and the command that launches the winner."""
    table = columns_of_text(short_choices_table(found["choices"]), left=2, max_cell=40)
    notes = wrapped([undecided_legend(found["choices"]), found["trainable"]])
    return ["", *table, *notes, launch_line(found["launch"], directory)]


def answer_lines(winner: str, found: Row, directory: Path) -> list[str]:
    """Return the full search summary: the winner, the causes of its gain and the alternatives."""
    lines = [*winner_lines(winner, found), *reason_lines(found), *closing_lines(found, directory)]
    return [*lines, INTERRUPTED] if found.get("is_interrupted") else lines

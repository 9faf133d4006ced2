"""Builds a search's HTML report.

The top of the page shows the job, the winning setup, the main cause of its gain, caveats, alternatives and
the launch command.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from libra.job.findings.margins import TOO_CLOSE
from libra.record.reader import Run
from libra.results.plots.style import house_style
from sim.results.labels import number
from sim.results.plots.choices import plot_choices
from sim.results.report import page
from sim.results.report.parts import Picture, explanation, render
from sim.results.text import markup, paragraphs
from sim.searches.text import (
    CHANGES_TITLE,
    INTERRUPTED,
    LEGEND,
    best_choices,
    changes_table,
    choices_table,
    files_table,
    launch_line,
    main_cause,
)

_CHANCE: Final = "The seeds do not tell the winner's gain from chance. More of them may."


@house_style
def sections(
    found: Mapping[str, Any],
    directory: Path,
    answer: Sequence[str],
    ranking: tuple[str, Sequence[Sequence[str]]],
    runs: Mapping[str, Run],
    files: dict[str, bytes],
) -> list[str]:
    """Return the report's HTML sections, and add its plots to `files`.

    Args:
        found: The search's results (`confirmation` in `search.json`).
        answer: The paragraphs that describe the winner.
        ranking: The unit of the ranking table's values, and the table with its header row.
        runs: The full run records of the baseline and the winner, by label.
    """
    unit, (head, *rows) = ranking
    first = list(_first_screen(found, directory, files)) if "choices" in found else []
    return [
        *first,
        page.section("The winner in detail", paragraphs(answer)),
        page.section("Why, on one seed", *explanation(runs, files)),
        page.section("Setups", page.scroll(markup(head, rows, caption=unit.capitalize()))),
    ]


def _first_screen(found: Mapping[str, Any], directory: Path, files: dict[str, bytes]) -> Iterator[str]:
    choices, changes = found["choices"], found["changes"]
    winner = next(row for row in choices if "file" in row)
    is_close = found.get("verdict") == TOO_CLOSE
    because = ", because its range includes 0" if is_close else ""
    statements = {
        "Baseline": "" if choices[0] is winner else f"{choices[0]['setup']} ({choices[0]['choice']}).",
        "Winner": f"{winner['setup']}. It keeps the job's GPUs and staleness, and takes {number(winner['hours'])} "
        f"hours. Its throughput: {found['comparison']}{because}.",
        "Main cause": main_cause(changes),
        "Workload": f"It is {found['workload']}." if "workload" in found else "",
        "Main doubt": _caveats(found),
        "With other limits": best_choices(choices),
        "Launch": launch_line(found["launch"], directory),
    }
    yield page.lead(found["sample"])
    yield page.warnings(found[key] for key in ("caveat", "data_difference") if key in found)
    yield page.warnings([INTERRUPTED] * found.get("is_interrupted", False))
    yield page.statements({name: text for name, text in statements.items() if text})
    head, *rows = choices_table(choices)
    verdicts = [[*cells, row.get("verdict", "")] for cells, row in zip(rows, choices, strict=True)]
    yield page.scroll(markup([*head, "verdict"], verdicts))
    yield page.notes([LEGEND, *(f"{note[0].upper()}{note[1:]}." for note in found["choice_notes"])])
    yield render(Picture("choices", "The choices, as simulated.", plot_choices(choices, None)), files)
    head, *rows = files_table(choices)
    yield page.section("Job files", page.scroll(markup(head, rows, left=len(head))))
    if changes:
        head, *rows = changes_table(changes)
        yield page.section(CHANGES_TITLE.capitalize(), page.scroll(markup(head, rows)))


def _caveats(found: Mapping[str, Any]) -> str:
    """Return the caveats about the winner's gain, starting with any about an assumed workload."""
    other = _CHANCE if found.get("verdict") == "undecided" else found.get("across_costs", "")
    return f"{found.get('across_workloads', '')} {other}".strip()

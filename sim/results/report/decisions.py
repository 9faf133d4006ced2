"""The report's table of policy decisions and their reasons."""

from collections.abc import Sequence
from typing import Final

import pandas as pd

from sim.results.report import page
from sim.results.shown_run import ShownRun
from sim.results.text import markup

_MAX_REASONS: Final = 12
_KEY: Final = ["policy", "action", "reason"]


def decisions_table(runs: Sequence[ShownRun]) -> str:
    """Return the most frequent decisions of each policy as HTML, with a column of counts for each run."""
    if not runs:
        return ""
    counts = pd.concat(
        [run.decisions.set_index(_KEY)["count"].rename(run.cell) for run in runs], axis=1
    ).fillna(0)
    order = counts.sum(axis=1).sort_values(ascending=False, kind="stable").index
    shown = (
        counts.loc[order]
        .groupby("policy")
        .head(_MAX_REASONS)
        .sort_index(level="policy", sort_remaining=False)
    )
    rows = [[*key, *(f"{count:,.0f}" for count in row)] for key, row in shown.iterrows()]
    notes = ["N stands for any number. The table actions has each decision with its time."]
    if len(shown) < len(counts):
        notes.append(f"{len(counts) - len(shown):,} rarer reasons are left out.")
    table = markup([*_KEY, *counts.columns], rows, left=len(_KEY))
    return page.scroll(table) + page.notes(notes) if rows else ""

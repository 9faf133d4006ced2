"""Which of the frameworks' shipped recipes are modelled as written.

    python -m benchmarks.frameworks.recipes recipes.csv FOLDER

FOLDER has a checkout of each repository that the column `source` names, under its own name and at that commit. Each
recipe is read and turned into the experiment that `advise` would simulate first. Nothing in it is run.
"""

import argparse
import contextlib
import io
import re
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any, Final

import pandas as pd

from libra.core.errors import UserError
from sim.advice.preparing import Prepared, prepare
from sim.advice.request import Request, read_inputs

LEAST_SHARE: Final = 0.9
_DEPARTURES: Final = re.compile(
    r"speculative decoding|separate prefill|INT4|quantisation-aware|other precisions|(?!sglang)\w+ (generation )?is "
    r"modelled as vLLM|an engine with pipeline|engines with data-parallel|the \d+ data-parallel ranks|\d+ redundant",
    re.IGNORECASE,
)
"""The beginnings of the lines in which advice says that the model or the engines are not priced as written."""


def departures(prepared: Prepared) -> list[str]:
    """Return what the advice says of this, with the reason if the job as given cannot be simulated."""
    lines = [*prepared.not_modelled, *prepared.assumptions]
    found = [line for line in lines if _DEPARTURES.match(line)]
    study: Any = prepared.study
    try:
        study.given()
    except UserError as error:
        found.append(f"said not to run: {error}")
    return found


def outcome(row: Any, checkouts: Path) -> list[str]:
    """Return how the recipe is priced otherwise than it is written."""
    path = checkouts / row.source.partition("@")[0].rpartition("/")[2] / row.file
    gpu = "GB200" if re.search(r"\dn4g", path.name) else "H200"
    request = Request(path, gpu, mean_response_tokens=500, max_staleness=0)
    with tempfile.TemporaryDirectory() as scratch, contextlib.redirect_stderr(io.StringIO()):
        try:
            prepared = prepare(read_inputs(request), Path(scratch), lambda work: None)
        except UserError as error:
            return [f"refused: {error}"]
        return departures(prepared)


def main() -> int:
    """Print each recipe that departs, and the counts."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.frameworks.recipes", description=__doc__)
    parser.add_argument("table", type=Path)
    parser.add_argument("checkouts", type=Path)
    parser.add_argument("--gate", action="store_true", help=f"fail below {100 * LEAST_SHARE:.0f} per cent")
    args = parser.parse_args()
    try:
        rows: Any = pd.read_csv(args.table)
    except (OSError, ValueError) as error:
        sys.exit(f"{args.table}: cannot be read ({type(error).__name__}); give the table of recipes")
    known, faithful = Counter[str](), Counter[str]()
    for row in rows[~rows.needs_config_json].itertuples():
        found = outcome(row, args.checkouts)
        known[row.framework] += 1
        faithful[row.framework] += not found
        if found:
            print(f"{row.framework} {row.file}: {'; '.join(found)}")
    for framework, count in known.items():
        print(f"{framework}: {faithful[framework]} of {count}")
    share = faithful.total() / known.total()
    print(
        f"{faithful.total()} of {known.total()} recipes with a known model are modelled as written ({share:.1%})"
    )
    return int(args.gate and share < LEAST_SHARE)


if __name__ == "__main__":
    sys.exit(main())

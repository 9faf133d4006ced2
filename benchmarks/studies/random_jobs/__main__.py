"""Score the planner on randomly drawn jobs, against the best static layout of each.

    python -m benchmarks.studies.random_jobs [--develop] [--jobs N] [--out runs/random_jobs] [--publish]

The reported jobs are 40 steady ones and 10 that drift. `--develop` takes 34 others, on which rules may be tuned. The
grids are kept in the folder for the next pass. The exit status is 1 if a goal is missed.
"""

import argparse
import logging
import statistics
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

import pandas as pd

from benchmarks.publishing.command import add_jobs, status_of
from benchmarks.publishing.store import claim_folder, publish
from benchmarks.studies.random_jobs.arms import GOOD, measure
from benchmarks.studies.random_jobs.jobs import Job, draw_job
from benchmarks.studies.random_jobs.summary import summary

TABLE: Final = Path(__file__).with_name("ratios.csv")
_FIRST_REPORTED_SEED: Final = 1000


def drawn_jobs(*, develop: bool) -> list[Job]:
    """Return the jobs for tuning, or those that are reported."""
    first, num_steady, num_drifting = (0, 30, 4) if develop else (_FIRST_REPORTED_SEED, 40, 10)
    steady = [draw_job(first + each) for each in range(num_steady)]
    return steady + [draw_job(first + each, drifts=True) for each in range(num_drifting)]


def goals(table: pd.DataFrame) -> Iterator[tuple[str, bool]]:
    """Yield each result in words, and whether it meets its goal."""
    first = table.loc[table["job"].str.startswith("steady"), "first"]
    yield f"first plan on steady jobs: median {first.median():.3f} (goal: 0.97)", first.median() >= 0.97
    num_close = int((first >= 0.9).sum())
    yield (
        f"first plan at 0.90 or more: {num_close} of {len(first)} (goal: 90 %)",
        num_close >= 0.9 * len(first),
    )
    poor = table[table["everything"] < GOOD]
    yield f"everything on, below {GOOD}: {len(poor)} of {len(table)} (goal: at most 4)", len(poor) <= 4
    num_warned = sum(isinstance(each, str) and each != "" for each in poor["warning"])
    yield f"of those, with a warning: {num_warned} (goal: all)", num_warned == len(poor)
    recovered = statistics.median(table["wrong_everything"].tolist())
    alone = f"left alone {table['wrong_static'].median():.3f}"
    yield f"everything on from a wrong split: median {recovered:.3f}, {alone} (goal: 0.92)", recovered >= 0.92


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.studies.random_jobs", description=__doc__)
    parser.add_argument("--develop", action="store_true", help="take the jobs for tuning")
    add_jobs(parser)
    parser.add_argument("--out", type=Path, default=Path("runs/random_jobs"))
    parser.add_argument(
        "--publish", action="store_true", help=f"also replace the study's {TABLE.name} and result"
    )
    args = parser.parse_args()
    if args.develop and args.publish:
        parser.error("--publish stores the reported jobs; leave out --develop")
    logging.disable(logging.WARNING)
    claim_folder(args.out, publishes=args.publish)
    rows = []
    with ProcessPoolExecutor(args.jobs) as pool:
        for row in pool.map(partial(measure, folder=args.out), drawn_jobs(develop=args.develop)):
            ratios = ", ".join(
                f"{name} {row[name]:.3f}" for name in ("first", "everything", "wrong_everything")
            )
            print(f"{row['job']}: {ratios}; {row['description']}", flush=True)
            rows.append(row)
    table = pd.DataFrame(rows)
    table.to_csv(TABLE if args.publish else args.out / TABLE.name, index=False, float_format="%.4f")
    if args.publish:
        publish(summary(pd.read_csv(TABLE)))
    results = dict(goals(table))
    print(*results, sep="\n")
    return int(not all(results.values()))


if __name__ == "__main__":
    sys.exit(status_of(main))

"""Simulate the whole comparison, print its ratios, and write its table and picture.

    python -m benchmarks.studies.mechanisms [--jobs N] [--out runs/mechanisms] [--publish]

It takes 80 to 100 CPU minutes, and resumes where it stopped.
"""

import argparse
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pandas as pd

from benchmarks.publishing.command import add_jobs, status_of
from benchmarks.publishing.store import claim_folder, publish
from benchmarks.studies.mechanisms import setups
from benchmarks.studies.mechanisms.measuring import Study
from benchmarks.studies.mechanisms.picture import draw, ratios
from benchmarks.studies.mechanisms.summary import summary

_TABLE: Final = setups.ROOT / "benchmarks/studies/mechanisms/throughput.csv"
_PICTURE: Final = setups.ROOT / "docs/assets/against_static.png"


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.studies.mechanisms",
        description="Mechanisms against the best static split.",
    )
    add_jobs(parser)
    parser.add_argument("--out", type=Path, default=Path("runs/mechanisms"))
    parser.add_argument(
        "--publish", action="store_true", help="also replace the study's table, picture and result"
    )
    args = parser.parse_args()
    claim_folder(args.out, publishes=args.publish)
    table = pd.concat(_tables(Study(args.out, jobs=args.jobs)), ignore_index=True)
    print(ratios(table).to_string(index=False, float_format="{:.3f}".format))
    table.to_csv(args.out / _TABLE.name, index=False, float_format="%.6g")
    draw(table).savefig(args.out / _PICTURE.name, dpi=110)
    print(f"table and picture: {args.out}", file=sys.stderr)
    if args.publish:
        for path in (_TABLE, _PICTURE):
            shutil.copy(args.out / path.name, path)
        publish(summary(pd.read_csv(_TABLE)))
    return 0


def _tables(study: Study) -> Iterator[pd.DataFrame]:
    splits = {job: study.best_split(job) for job in setups.JOBS}
    for job, split in splits.items():
        yield (table := study.from_best_split(job, split))
        if job == setups.GROWING:
            yield study.foresight(table)
    yield study.from_wrong_guess(splits[setups.SEARCH_R1])
    yield study.pipelines()


if __name__ == "__main__":
    sys.exit(status_of(main))

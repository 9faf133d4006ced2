"""Score replanning on drawn jobs, each against the same run with a fixed layout.

    python -m benchmarks.studies.random_jobs.replanning [--first-seed N] [--jobs N] [--out FOLDER] [--publish]

40 jobs drift, and start from the planner's layout for their first lengths. Six are steady, and start from a wrong
split. Tune rules on other seeds than the reported ones. The exit status is 1 if a goal is missed.
"""

import argparse
import logging
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import chain, count, islice
from pathlib import Path
from typing import Any, Final

import pandas as pd

from benchmarks.publishing.command import add_jobs, status_of
from benchmarks.publishing.store import SIMULATOR, Result, claim_folder, hashes, publish
from benchmarks.publishing.wording import settings_of
from benchmarks.studies.random_jobs.jobs import STEPS, Job, draw_growing_job, draw_job
from benchmarks.studies.random_jobs.pairs import REPLANNING, drifting_row, wrong_row

TABLE: Final = Path(__file__).with_name("replanning.csv")
FIRST_REPORTED_SEED: Final = 5000
_NUM_DRIFTING: Final = 40
_NUM_WRONG: Final = 6
_LEAST_OF_FIXED: Final = 0.98
_LEAST_OF_ORACLE: Final = 0.95
_NUM_NEAR_ORACLE: Final = 36
_LONG_PRESETS: Final = ("polytrace_code", "polytrace_long_math")
_CODE: Final = [f"benchmarks/studies/random_jobs/{name}.py" for name in ("jobs", "pairs", "simulating")]


def drifting_jobs(first_seed: int) -> list[Job]:
    """Return the drifting jobs. In two of three, outputs grow six to tenfold."""
    seeds = range(first_seed, first_seed + _NUM_DRIFTING)
    return [draw_growing_job(seed) if seed % 3 else draw_job(seed, drifts=True) for seed in seeds]


def wrong_jobs(first_seed: int) -> list[Job]:
    """Return the first steady jobs with long responses, whose runs are long enough to repay a restart."""
    jobs = map(draw_job, count(first_seed))
    return list(
        islice((job for job in jobs if job.settings["workload"]["preset"] in _LONG_PRESETS), _NUM_WRONG)
    )


def goals(table: Any) -> Iterator[tuple[str, bool]]:
    """Yield each result in words, and whether it meets its goal."""
    drifting = table[table["oracle"].notna()]
    worst = drifting["replanning"].min()
    yield (
        f"the worst drifting job over its fixed run: {worst:.3f} (goal: {_LEAST_OF_FIXED})",
        worst >= _LEAST_OF_FIXED,
    )
    num = _num_near_oracle(drifting)
    yield (
        f"jobs at {_LEAST_OF_ORACLE} of the oracle: {num} (goal: {_NUM_NEAR_ORACLE})",
        num >= _NUM_NEAR_ORACLE,
    )


def _num_near_oracle(drifting: Any) -> int:
    return int((drifting["replanning"] >= _LEAST_OF_ORACLE * drifting["oracle"]).sum())


def summary(table: Any) -> Result:
    """Return the result for the table of the reported jobs."""
    drifting, wrong = table[table["oracle"].notna()], table[table["oracle"].isna()]
    changed = drifting[drifting["num_changes"] > 0]
    columns = {
        "Drifting jobs, over the fixed layout": drifting["replanning"],
        "Those of them that changed their plan": changed["replanning"],
        "Drifting jobs, over the oracle": drifting["replanning"] / drifting["oracle"],
        "From a wrong split, over keeping it": wrong["replanning"],
    }
    rows = [
        [name, str(len(each)), *(f"{value:.2f}" for value in (each.min(), each.median(), each.max()))]
        for name, each in columns.items()
    ]
    return Result(
        "replanning",
        command="python -m benchmarks.studies.random_jobs.replanning",
        hardware=f"Each of the {len(table)} jobs is simulated for {STEPS} steps, on the GPUs that its seed draws.",
        inputs=hashes([*_CODE, *SIMULATOR]),
        differences=[f"Replanning sets {settings_of(REPLANNING)}."],
        values={
            "num_drifting": str(len(drifting)),
            "worst": f"{drifting['replanning'].min():.2f}",
            "best": f"{drifting['replanning'].max():.2f}",
            "num_near_oracle": str(_num_near_oracle(drifting)),
        },
        tables={"ratios": [["Throughput with replanning", "Jobs", "Worst", "Median", "Best"], *rows]},
    )


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.studies.random_jobs.replanning", description=__doc__
    )
    parser.add_argument("--first-seed", type=int, default=FIRST_REPORTED_SEED)
    add_jobs(parser)
    parser.add_argument("--out", type=Path, default=Path("runs/replanning"))
    parser.add_argument(
        "--publish", action="store_true", help=f"also replace the study's {TABLE.name} and result"
    )
    args = parser.parse_args()
    if args.publish and args.first_seed != FIRST_REPORTED_SEED:
        parser.error("--publish stores the reported jobs; leave out --first-seed")
    logging.disable(logging.WARNING)
    claim_folder(args.out, publishes=args.publish)
    rows: list[dict[str, Any]] = []
    with ProcessPoolExecutor(args.jobs) as pool:
        wrong = pool.map(partial(wrong_row, folder=args.out), wrong_jobs(args.first_seed))
        drifting = pool.map(partial(drifting_row, folder=args.out), drifting_jobs(args.first_seed))
        for row in chain(wrong, drifting):
            oracle = f", oracle {row['oracle']:.3f}" if "oracle" in row else ""
            print(f"{row['job']}: {row['replanning']:.3f}{oracle}; {row['description']}", flush=True)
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

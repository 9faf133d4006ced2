"""Run the small studies of the manual, and print their figures.

    python -m benchmarks.studies NAME... [--jobs N] [--out runs/studies] [--publish]

Each takes at most about ten CPU minutes. The larger studies have commands of their own.
"""

import argparse
import logging
import sys
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Final

from benchmarks._results.command import add_jobs, status_of
from benchmarks._results.store import Result, claim_folder, publish
from benchmarks.studies import (
    _asynchrony,
    _cpu_runs,
    _h200,
    _h200_runs,
    _length_prediction,
    _real_fleet,
    _recipe,
    _search,
    _sweeps,
    _unseen,
    fleet_sharing,
    planner_accuracy,
)
from libra.core.errors import ResultWarning

_STUDIES: Final[dict[str, Callable[[Path, int], Result]]] = {
    "recipe": _recipe.recipe,
    "search": _search.search,
    "unseen": lambda _folder, _jobs: _unseen.unseen(),
    "asynchrony": _asynchrony.asynchrony,
    "streaming": _sweeps.streaming,
    "routing": _sweeps.routing,
    "equal_replicas": _sweeps.equal_replicas,
    "kv_pressure": _sweeps.kv_pressure,
    "elastic_pool": _sweeps.elastic_pool,
    "rollout_speedups": _sweeps.rollout_speedups,
    "shared_pools": lambda _folder, _jobs: fleet_sharing.shared_pools(),
    "real_fleet": _real_fleet.real_fleet,
    "planner_steps": lambda _folder, _jobs: planner_accuracy.planner_steps(),
    "length_prediction": lambda _folder, _jobs: _length_prediction.length_prediction(),
    "h200": _h200.h200,
    "h200_runs": _h200_runs.h200_runs,
    "ranking": _cpu_runs.ranking,
    "learning": _cpu_runs.learning,
}


def _main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.studies", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument("names", nargs="+", choices=_STUDIES, metavar="NAME", help=", ".join(_STUDIES))
    add_jobs(parser)
    parser.add_argument("--out", type=Path, default=Path("runs/studies"), help="folder of the simulations")
    parser.add_argument("--publish", action="store_true", help="also replace each study's result file")
    args = parser.parse_args()
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore", ResultWarning)
    for name in args.names:
        claim_folder(args.out / name, publishes=args.publish)
        result = _STUDIES[name](args.out / name / "simulations", args.jobs)
        print(result, end="\n\n")
        if args.publish:
            publish(result)
    return 0


if __name__ == "__main__":
    sys.exit(status_of(_main))

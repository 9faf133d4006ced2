"""Run the small studies of the manual, and print their figures.

    python -m benchmarks.studies NAME... [--jobs N] [--out runs/studies] [--publish]

`routing` takes about ten CPU minutes, and the others at most two. The larger studies have commands of their own.
"""

import argparse
import logging
import sys
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Final

from benchmarks._results.store import Result, claim_folder, publish
from benchmarks.studies import _cpu_runs, _h200, _setups, _sweeps
from libra.core.errors import ResultWarning, UserError
from libra.record.host import cpu_count

_STUDIES: Final[dict[str, Callable[[Path, int], Result]]] = {
    "search": _setups.search,
    "asynchrony": _setups.asynchrony,
    "streaming": _sweeps.streaming,
    "routing": _sweeps.routing,
    "kv_pressure": _sweeps.kv_pressure,
    "elastic_pool": _sweeps.elastic_pool,
    "rollout_speedups": _sweeps.rollout_speedups,
    "h200": _h200.h200,
    "ranking": _cpu_runs.ranking,
    "learning": _cpu_runs.learning,
}


def _main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.studies", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument("names", nargs="+", choices=_STUDIES, metavar="NAME", help=", ".join(_STUDIES))
    parser.add_argument("--jobs", type=int, default=cpu_count(), help="simulations at a time")
    parser.add_argument("--out", type=Path, default=Path("runs/studies"), help="folder of the simulations")
    parser.add_argument("--publish", action="store_true", help="also replace each study's result file")
    args = parser.parse_args()
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore", ResultWarning)
    for name in args.names:
        claim_folder(args.out / name, publishes=args.publish)
        try:
            result = _STUDIES[name](args.out / name / "simulations", args.jobs)
        except UserError as error:
            print(f"error: {name}: {error}", file=sys.stderr)
            return 2
        print(result, end="\n\n")
        if args.publish:
            publish(result)
    return 0


if __name__ == "__main__":
    sys.exit(_main())

"""Two pipelines on one pool of GPUs, where the first failure stops both (docs/how-to/fleets.md).

Each trains and rolls out on its own half of the pool, unless MILES_DUAL_P1_TRAIN, MILES_DUAL_P1_INFER,
MILES_DUAL_P2_TRAIN and MILES_DUAL_P2_INFER name their GPUs. Other arguments are those of `python -m executor run`.
"""

import argparse
import os
import sys
from pathlib import Path

if __name__ == "__main__":
    checkout = Path(__file__).resolve().parents[1]
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument(
        "--config",
        default=str(checkout / "experiments" / "fleet" / "dual_cpu.yaml"),
        metavar="FILE",
        help="a fleet file with `fleet.dual` (default: the tiny model on CPUs)",
    )
    args, others = parser.parse_known_args()
    # This checkout first, also for the processes that the run starts: nothing has to be installed.
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(checkout), os.environ.get("PYTHONPATH"))))
    command = ["-m", "executor", "run", args.config, "--set", "fleet.strict=true", *others]
    os.execv(sys.executable, [sys.executable, *command])

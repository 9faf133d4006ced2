"""Search-R1 on engines that are already running (docs/reference/cluster_manual.md, section 8).

`--config FILE` names the experiment; all other arguments are those of `python -m executor run`.
"""

import argparse
import os
import sys
from pathlib import Path

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--config", required=True, metavar="FILE")
    args, others = parser.parse_known_args()
    # This checkout first, also for the processes that the run starts: nothing has to be installed.
    paths = (str(Path(__file__).resolve().parents[1]), os.environ.get("PYTHONPATH"))
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    os.execv(sys.executable, [sys.executable, "-m", "executor", "run", args.config, *others])

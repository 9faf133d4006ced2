"""Simulate the reference methods on their papers' setups, and compare their gains with the published ones.

    python -m benchmarks.papers [EXPERIMENT ...] [--out runs/papers]

experiments/papers/published.csv lists the ratios. Each is a method's speed over that of its sweep's first point.
Later attempts were set up after a result was known, so the last line does not count them.
"""

import argparse
import csv
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Final

import pandas as pd

import sim
from libra.core.errors import UserError

FOLDER: Final = Path(__file__).resolve().parents[1] / "experiments" / "papers"
SPEEDS: Final = {
    "steps": "num_train_steps / makespan_s",
    "rollout_steps": "num_train_steps / (makespan_s * train_idle_share)",
    "rollout_tokens": "output_tokens / (makespan_s * train_idle_share)",
    "generated_tokens": "output_tokens_per_s",
    "trained_tokens": "trained_tokens_per_s",
    "steady_tokens": "trained_output_tokens / (num_train_steps * step_s)",
    "steps_per_rollout": "num_train_steps / (num_finished + num_dropped)",
}
"""What the papers measure, from the metrics of a cell."""


def gain(cells: pd.DataFrame, method: str, speed: str) -> float:
    """Return the mean speed of a method over that of the first one. Raises UserError if a cell did not finish."""
    if not (lacking := cells[cells["status"] != "finished"]).empty:
        cell = lacking.iloc[0]
        raise UserError(f"method={cell['method']},seed={cell['seed']}: {cell['status']} {cell['error']}")
    means = cells.eval(f"speed = {SPEEDS[speed]}").groupby("method", sort=False)["speed"].mean()
    return float(means[method] / means.iloc[0])


def main(argv: Sequence[str] | None = None) -> int:
    """Print every ratio and the median error. Finished sweeps in `--out` are reused."""
    rows = list(csv.DictReader((FOLDER / "published.csv").read_text(encoding="utf-8").splitlines()))
    known = list(dict.fromkeys(row["experiment"] for row in rows))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("experiments", nargs="*", metavar="EXPERIMENT", help=", ".join(known))
    parser.add_argument("--out", type=Path, default=Path("runs/papers"))
    args = parser.parse_args(argv)
    if unknown := sorted(set(args.experiments) - set(known)):
        parser.error(f"{unknown[0]}: no such experiment; choose from {', '.join(known)}")
    errors: list[float] = []
    num_right = 0
    for name in args.experiments or known:
        try:
            cells = sim.sweep(FOLDER / f"{name}.yaml", out=args.out / name, record="summary").frame
            gains = [
                (row, gain(cells, row["method"], row["speed"])) for row in rows if row["experiment"] == name
            ]
        except UserError as error:
            print(f"{name}: {error}", file=sys.stderr)
            return 2
        for row, simulated in gains:
            published = float(row["published"])
            error = simulated / published - 1
            label = f"{name} {row['method']} ({row['speed']}), attempt {row['attempt']}"
            print(
                f"{label:60} published {published:.2f}  simulated {simulated:.2f}  {error:+.0%}", flush=True
            )
            if row["attempt"] == "1":
                errors.append(error)
                num_right += (simulated > 1) == (published > 1)
    if errors:
        print(f"Right direction: {num_right} of {len(errors)}; median error: {median(map(abs, errors)):.0%}")
    return 0


if __name__ == "__main__":
    sys.exit(main())

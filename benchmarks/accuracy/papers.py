"""Simulate the reference methods on their papers' setups, and compare their gains with the published ones.

    python -m benchmarks.accuracy.papers [EXPERIMENT ...] [--out runs/papers] [--fresh] [--publish]

experiments/papers/published.csv lists the ratios. Each is a method's speed over its baseline's, and `baseline_speed`
is that baseline's speed in the paper. `chosen_after` names the inputs that were chosen after a result was known.
The accuracy in the last line leaves such rows out.
"""

import argparse
import csv
import sys
from collections.abc import Mapping, Sequence
from fractions import Fraction
from pathlib import Path
from typing import Final

import pandas as pd

import sim
from benchmarks.publishing.command import status_of
from benchmarks.publishing.papers import Gain, scores, summary
from benchmarks.publishing.store import claim_folder, publish
from libra.core.errors import UserError
from sim.results.data.job_differences import job_difference
from sim.results.sweep import SweepResult

FOLDER: Final = Path(__file__).resolve().parents[2] / "experiments" / "papers"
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


def mean_speeds(cells: pd.DataFrame, speed: str) -> dict[str, float]:
    """Return each method's mean speed over its seeds. Raises UserError if a cell did not finish."""
    if not (lacking := cells[cells["status"] != "finished"]).empty:
        cell = lacking.iloc[0]
        raise UserError(f"method={cell['method']},seed={cell['seed']}: {cell['status']} {cell['error']}")
    return cells.eval(f"speed = {SPEEDS[speed]}").groupby("method")["speed"].mean().to_dict()


def describe(row: Mapping[str, str], baseline_speed: float, gain: float) -> str:
    """Return a row's report: first its baseline against the paper's, then its gain."""
    baseline = "no published speed"
    if row["baseline_speed"]:
        baseline = f"{baseline_speed / Fraction(row['baseline_speed']):.2f} times the paper's speed"
    published = float(row["published"])
    verdict = f"{gain / published - 1:+.0%}"
    if row["chosen_after"]:
        verdict = f"not scored; chosen after a result was known: {row['chosen_after']}"
    return (
        f"{row['experiment']}: {row['method']} over {row['baseline']} ({row['speed']})\n"
        f"  baseline: {baseline}; gain: published {published:.2f}, simulated {gain:.2f}, {verdict}"
    )


def accuracy(gains: Sequence[tuple[Mapping[str, str], float]]) -> str:
    """Return the accuracy of the simulated gains, without the rows that have an input chosen after a result."""
    scored = [(float(row["published"]), gain) for row, gain in gains if not row["chosen_after"]]
    if not scored:
        return "No row is scored."
    found = scores(scored)
    return (
        f"Right direction: {found.num_right} of {len(scored)} scored rows; "
        f"median error: {found.error:.0%}, or {found.no_gain_error:.0%} if no gain were predicted"
    )


def _difference(sweep: SweepResult, row: Mapping[str, str]) -> str:
    baseline, method = (sweep.runs({"method": row[each]})[0].record.config for each in ("baseline", "method"))
    return str(job_difference(baseline, method))


def main(argv: Sequence[str] | None = None) -> int:
    """Print every ratio and the median error. Finished sweeps in `--out` are reused."""
    rows = list(csv.DictReader((FOLDER / "published.csv").read_text(encoding="utf-8").splitlines()))
    known = list(dict.fromkeys(row["experiment"] for row in rows))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("experiments", nargs="*", metavar="EXPERIMENT", help=", ".join(known))
    parser.add_argument("--out", type=Path, default=Path("runs/papers"))
    parser.add_argument("--fresh", action="store_true", help="replace the sweeps in --out")
    parser.add_argument("--publish", action="store_true", help="also replace the study's result file")
    args = parser.parse_args(argv)
    if args.publish and args.experiments:
        parser.error(f"--publish needs all experiments; leave out {args.experiments[0]}")
    if unknown := sorted(set(args.experiments) - set(known)):
        parser.error(f"{unknown[0]}: no such experiment; choose from {', '.join(known)}")
    claim_folder(args.out, publishes=args.publish)
    gains: list[Gain] = []
    for name in dict.fromkeys(args.experiments or known):
        try:
            sweep = sim.sweep(
                FOLDER / f"{name}.yaml", out=args.out / name, record="summary", fresh=args.fresh
            )
            speeds = [
                (row, mean_speeds(sweep.frame, row["speed"])) for row in rows if row["experiment"] == name
            ]
        except UserError as error:
            print(f"{name}: {error}", file=sys.stderr)
            return 2
        for row, means in speeds:
            gain = means[row["method"]] / means[row["baseline"]]
            print(describe(row, means[row["baseline"]], gain), flush=True)
            gains.append(Gain(row, gain, means[row["baseline"]], _difference(sweep, row)))
    print(accuracy([(each.row, each.simulated) for each in gains]))
    if args.publish:
        publish(summary(gains))
    return 0


if __name__ == "__main__":
    sys.exit(status_of(main))

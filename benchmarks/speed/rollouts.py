"""Tables of rollouts: how often a sweep's intervals cover the long-run value, and how reading grows with the rows.

    python -m benchmarks.speed.rollouts TRACE... [--pool 200] [--seeds 5] [--rows 100000]

Coverage: two routers are simulated on a pool of seeds of a small job, whose difference is the long-run value.
Each trial draws its seeds from the pool, with replacement, and computes the interval as a sweep does.
Growth: a whole process reads and samples a generated table of `--rows` rows, and one of ten times as many.
The exit status is 1 if a target is missed.
"""

import argparse
import logging
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

import sim
from benchmarks.speed.traces import ROOT, measure
from libra.core.errors import UserError
from libra.core.streams import stream
from sim.results.stats import difference_of_pairs

NUM_TRIALS: Final = 100
MIN_COVERED: Final = 88
GROWTH: Final = 10
_ARMS: Final = ("least_connections", "round_robin")
_METRIC: Final = "trained_tokens_per_s"
_JOB: Final[dict[str, Any]] = {
    "name": "coverage",
    "hardware_config": "H100",
    "model_arch_config": "Qwen3-4B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 8},
    "cost": {"profile": "generic"},
    "train_gpus": 4,
    "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 4}], "max_model_len": 40_960},
    "batch_size": 32,
    "n_samples": 8,
    "total_steps": 3,
    "max_head_offpolicyness": 1,
    "max_concurrent_rollouts": 64,
}
_READ: Final = """
import sys, time
from pathlib import Path
import pandas
from libra.workloads.opening import TurnTableWorkload, open_workload
began = time.process_time()
config = TurnTableWorkload(path=sys.argv[1], order="sample")
source = open_workload(config, seed=0, n_samples=8, base_dir=Path())
assert sum(chunk.num_trajectories for chunk in iter(source.next_chunk, None)) >= int(sys.argv[2])
print(time.process_time() - began)
"""

Floats = npt.NDArray[np.float64]


def simulated_pool(trace: Path, size: int) -> tuple[Floats, Floats]:
    """Return the throughput of both arms on each seed. Raises UserError."""
    frame: Any = sim.sweep(_JOB | {"workload": trace}, _ARMS, seeds=size, record="summary").frame
    if (frame["status"] != "finished").any():
        raise UserError(f"{trace}: some simulations did not finish", fix="use a trace with shorter rollouts")
    baseline, arm = (frame[frame["policy"] == name].sort_values("seed")[_METRIC] for name in _ARMS)
    return baseline.to_numpy(), arm.to_numpy()


def num_covered(baseline: Floats, arm: Floats, num_seeds: int) -> int:
    """Return the trials whose 95 % interval holds the pool's relative difference."""
    long_run = 100 * (arm.mean() / baseline.mean() - 1)
    draws = stream(0, "benchmarks.rollouts").integers(len(arm), size=(NUM_TRIALS, num_seeds))
    trials = (difference_of_pairs(baseline[seeds], arm[seeds], "higher") for seeds in draws)
    return sum(bool(each["low_percent"] <= long_run <= each["high_percent"]) for each in trials)


def coverage(trace: Path, pool: int, num_seeds: int) -> bool:
    """Print one trace's coverage, and return whether it meets the target."""
    baseline, arm = simulated_pool(trace, pool)
    covered, percent = num_covered(baseline, arm, num_seeds), 100 * (arm - baseline) / baseline.mean()
    print(
        f"{trace.name}: {_ARMS[1]} is {percent.mean():+.2f} % over {pool} seeds (standard deviation "
        f"{percent.std():.2f}); {covered} of {NUM_TRIALS} intervals of {num_seeds} seeds cover that"
    )
    return covered >= MIN_COVERED


def growth(rows: int) -> bool:
    """Print the time and memory of both sizes, and return whether none grows faster than the rows."""
    with tempfile.TemporaryDirectory() as name:
        path = Path(name, "rollouts.csv")
        usages: list[tuple[float, float, float]] = []
        for count in (rows, GROWTH * rows):
            with path.open("w") as file:
                file.write("step,prompt_id,prompt_len,response_len,reward\n")
                file.writelines(
                    f"{i // 1024},q{i // 8},{100 + i // 8 % 300},{1 + i * 7919 % 8000},{i % 2}\n"
                    for i in range(count)
                )
            usage = min(measure(ROOT, "-c", _READ, str(path), str(count)) for _ in range(2))
            usages.append((usage.cpu_s, float(usage.output), usage.peak_mib))
            print(
                f"{count:,} rows: {usage.cpu_s:.2f} CPU s ({float(usage.output):.2f} after the imports), "
                f"{usage.peak_mib:.0f} MiB"
            )
    return all(large <= GROWTH * small for small, large in zip(*usages, strict=True))


def main(argv: list[str] | None = None) -> int:
    """Command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.rollouts", description="Tables of rollouts."
    )
    parser.add_argument("traces", type=Path, nargs="*", metavar="TRACE", help="a table of rollouts or turns")
    parser.add_argument("--pool", type=int, default=200, help="seeds that are simulated for each arm")
    parser.add_argument("--seeds", type=int, default=5, help="seeds of a trial")
    parser.add_argument("--rows", type=int, default=100_000, help="rows of the smaller table; 0 skips both")
    args = parser.parse_args(argv)
    if not 2 <= args.seeds <= args.pool or args.rows < 0:
        parser.error("--seeds must be from 2 to --pool, and --rows at least 0")
    logging.getLogger("libra").setLevel(logging.ERROR)
    try:
        met = [coverage(trace, args.pool, args.seeds) for trace in args.traces]
    except UserError as error:
        sys.exit(f"benchmarks.speed.rollouts: {error}")
    return int(not all([*met, not args.rows or growth(args.rows)]))


if __name__ == "__main__":
    sys.exit(main())

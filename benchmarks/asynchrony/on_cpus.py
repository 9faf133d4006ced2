"""Run a job with a long tail on vLLM and Megatron under both rules, on two idle CPU cores, and predict their ratio.

    python -m benchmarks.asynchrony.on_cpus [--out runs/asynchrony] [--json benchmarks/data/asynchrony.json]

Both arms start one batch ahead. One has an age limit of 1, and the other none. They take turns, three times. Costs
are fitted to the median run with the limit alone. The last run is then resumed, and every run is replayed. The exit
status is 1 if the ratio is off by more than 15 %, or a replay differs.
"""

import argparse
import json
import sys
import warnings
from pathlib import Path
from statistics import median
from typing import Any, Final

import executor
import sim
from benchmarks.accuracy import ranking
from executor.testing.tiny_model import make_tiny_model
from libra.core.errors import ResultWarning
from libra.record.reader import Run
from libra.system import atomic
from libra.system.attempts import attempts_of
from sim.validation.calibrate_run import calibrate_run
from sim.validation.replay import replay

DATA: Final = Path(__file__).parents[1] / "data" / "asynchrony.json"
MOST_ERROR: Final = 0.15
STEPS: Final = 16
REPEATS: Final = 3
ARMS: Final[dict[str, dict[str, Any]]] = {
    "age limit 1": {"max_batches_ahead": 1, "max_head_offpolicyness": 1},
    "no age limit": {"max_batches_ahead": 1, "max_head_offpolicyness": None},
}


def job(model: Path) -> dict[str, Any]:
    """Return the job of `benchmarks.accuracy.ranking` with a longer tail, and with prompts to spare."""
    experiment = ranking.job(model, STEPS)
    tail = {"tail_weight": 1.5, "length_scale": 0.003, "max_new_tokens": 800}
    experiment["workload"] |= {"num_prompts": 8 * STEPS, "num_epochs": 1, **tail}
    return experiment


def measure(out: Path) -> dict[str, Any]:
    """Return the measured and the predicted ratio of the throughputs. Raises UserError."""
    make_tiny_model(model := out.absolute() / "model")
    experiment = job(model)
    runs: dict[str, list[Run]] = {name: [] for name in ARMS}
    folders: list[Path] = []
    with ranking.forked_starts():
        for name in [*ARMS] * REPEATS:
            folders.append(out / str(len(folders)))
            runs[name].append(executor.run(experiment, set=ARMS[name], out=folders[-1], fresh=True).record)
        rates = {name: [ranking.throughput(run) for run in own] for name, own in runs.items()}
        oldest = {name: max(run.summary["staleness_max"] for run in own) for name, own in runs.items()}
        executor.run(experiment, set=ARMS["no age limit"] | {"total_steps": STEPS + 2}, out=folders[-1])
    fitted = sorted(runs["age limit 1"], key=ranking.throughput)[REPEATS // 2]
    costs = calibrate_run(fitted.directory).settings
    limited, free = (ranking.throughput(sim.run(experiment, set=costs | own).record) for own in ARMS.values())
    ratios = [second / first for first, second in zip(*rates.values(), strict=True)]
    attempts = [attempt for folder in folders for attempt in attempts_of(folder)]
    return {
        "measured_ratios": ratios,
        "predicted_ratio": free / limited,
        "error": free / limited / median(ratios) - 1,
        "measured_tokens_per_s": rates,
        "oldest": oldest,
        "num_attempts": len(attempts),
        "num_replayed": sum(not replay(attempt).difference for attempt in attempts),
        "job": job(Path("model")),
    }


def main() -> int:
    """Measure, write the data file, and print the result."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--out", type=Path, default=Path("runs/asynchrony"), help="folder of the real runs")
    parser.add_argument("--json", type=Path, default=DATA, help="the data file")
    args = parser.parse_args()
    warnings.simplefilter("ignore", ResultWarning)
    result = measure(args.out)
    atomic.write_file(args.json, json.dumps(result, indent=1) + "\n")
    ratios = ", ".join(f"{each:.2f}" for each in result["measured_ratios"])
    print(f"measured {ratios}; predicted {result['predicted_ratio']:.2f}, {result['error']:+.0%}")
    print(f"{result['num_replayed']} of {result['num_attempts']} attempts replay")
    return int(abs(result["error"]) > MOST_ERROR or result["num_replayed"] < result["num_attempts"])


if __name__ == "__main__":
    sys.exit(main())

"""Write the results that version 2 of the benchmark ships, and check that its scenarios and rankings hold.

    python -m benchmarks.suite write [--reference NAME] [--jobs N]
    python -m benchmarks.suite halves
    python -m benchmarks.suite seeds

`write` simulates the references, and rewrites `experiments/benchmark/v2/references.json` and the manual's plot.
`halves` runs the default policies of each scenario on half of its GPUs. `seeds` runs the ranked references on five
other seeds, and lists the pairs that the shipped results call apart and that change places there.
The exit status is 1 if a check fails.
"""

import argparse
import logging
import sys
import tempfile
import warnings
from collections.abc import Iterable, Mapping
from itertools import combinations
from pathlib import Path
from statistics import geometric_mean
from typing import Any, Final

import sim
from libra.core.errors import ResultWarning
from libra.record.results._plots.style import png_bytes
from sim._benchmark import shipped, suite
from sim._benchmark.ratios import THROUGHPUT, paired_ratio
from sim._benchmark.result import BenchmarkResult, Outcome
from sim._benchmark.runner import Simulations
from sim.runner.provenance import provenance
from sim.sweeps.execute import LocalProcesses

PLOT: Final = Path(__file__).resolve().parents[1] / "docs" / "assets" / "benchmark.png"
OTHER_SEEDS: Final = range(9300, 9305)
MOST_ON_HALF: Final = 0.9
"""Of a scenario's throughput, the most that half of its GPUs may give."""
_INSTANCES: Final = "heterogeneous_rollout.instances"


def shipped_outcomes() -> list[Outcome]:
    """Return the shipped outcome of each reference in each scenario."""
    stored = shipped.read(list(suite.read_scenarios("v2").values()))
    return [each for outcomes in stored.values() for each in outcomes]


def write(methods: Iterable[str], jobs: int) -> int:
    """Simulate these references, and store their outcomes."""
    scenarios, references = list(suite.read_scenarios("v2").values()), suite.read_references()
    with tempfile.TemporaryDirectory() as folder:
        simulations = Simulations(Path(folder), provenance(print), LocalProcesses(jobs), fresh=False)
        for method in methods:
            sweep = suite.accepted_setups(method, references[method], scenarios)
            shipped.write(simulations.outcomes(method, sweep, scenarios))
    result = BenchmarkResult(shipped_outcomes(), "", Path())
    PLOT.write_bytes(png_bytes(result.plot()))
    print(result)
    return 0


def throughput(settings: Mapping[str, Any], seeds: Iterable[int]) -> float:
    """Return the geometric mean over the seeds."""
    runs = (sim.run({}, set=settings, seed=seed, record="summary") for seed in seeds)
    return geometric_mean(run.record.summary[THROUGHPUT] for run in runs)


def halved(setup: Mapping[str, Any]) -> dict[str, Any]:
    """Return a setup with half of the replicas and of the trainer's GPUs. The trainer gets a layout that fits."""
    (replicas,) = setup[_INSTANCES]
    kept = {key: value for key, value in setup.items() if not key.startswith("trainer.train_")}
    return kept | {
        "train_gpus": setup["train_gpus"] // 2,
        "trainer.logits_chunk_tokens": 1024,
        _INSTANCES: [replicas | {"count": replicas["count"] // 2}],
    }


def halves() -> int:
    """Print the throughput of the default policies on half of each scenario's GPUs, over that on all."""
    worst = 0.0
    for outcome in (each for each in shipped_outcomes() if each.method == suite.DEFAULTS):
        scenario = outcome.scenario
        half = throughput(halved(scenario.setups[outcome.setup]), scenario.seeds[1:])
        share = half / geometric_mean(outcome.runs[THROUGHPUT])
        print(f"{scenario.name}: {100 * share:.0f} % of the throughput on half of the GPUs", flush=True)
        worst = max(worst, share)
    return int(worst > MOST_ON_HALF)


def other_seeds() -> int:
    """Print how many pairs are called apart, and each that has the other order on other seeds."""
    outcomes, references = shipped_outcomes(), suite.read_references()
    verdicts = BenchmarkResult(outcomes, "", Path()).frame["verdict"]
    ranked = [
        each for each, verdict in zip(outcomes, verdicts, strict=True) if verdict not in ("", "not ranked")
    ]
    num_reversed = 0
    for name in suite.read_scenarios("v2"):
        own = [each for each in ranked if each.scenario.name == name]
        speeds = {
            each.method: throughput(
                {**each.scenario.setups[each.setup], **references[each.method]}, OTHER_SEEDS
            )
            for each in own
        }
        pairs = [(a.method, b.method, paired_ratio([(a.runs, b.runs)])) for a, b in combinations(own, 2)]
        apart = [(a, b, ratio.mean) for a, b, ratio in pairs if ratio.verdict in ("won", "lost")]
        print(f"{name}: {len(apart)} of {len(pairs)} pairs are called apart", flush=True)
        for first, second, mean in apart:
            if (mean > 1) != (speeds[first] > speeds[second]):
                num_reversed += 1
                print(
                    f"  {first} over {second} is {mean:.3f}, and {speeds[first] / speeds[second]:.3f} on other seeds"
                )
    print(f"{num_reversed} of them are reversed")
    return int(num_reversed > 0)


def main() -> int:
    """Run one of the three parts."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("part", choices=["write", "halves", "seeds"])
    parser.add_argument(
        "--reference", action="append", choices=list(suite.read_references()), help="write only this"
    )
    parser.add_argument("--jobs", type=int, default=1, help="cells at a time, for write")
    args = parser.parse_args()
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore", ResultWarning)
    if args.part == "write":
        return write(args.reference or suite.read_references(), args.jobs)
    return halves() if args.part == "halves" else other_seeds()


if __name__ == "__main__":
    sys.exit(main())

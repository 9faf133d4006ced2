"""Write the results that version 2 of the benchmark ships, and check that its scenarios and rankings hold.

    python -m benchmarks.quality.suite setups [--scenario NAME] [--jobs N]
    python -m benchmarks.quality.suite write [--reference NAME] [--scenario NAME] [--jobs N] [--out DIR]
    python -m benchmarks.quality.suite seeds [--scenario NAME] [--jobs N] [--out DIR]
    python -m benchmarks.quality.suite halves

`setups` compares each scenario's setups with the winner of a search, and stores the winner for `sync`. `write`
simulates the references, and rewrites `experiments/benchmark/v2/references.json` and the manual's plot and result.
`seeds` runs the ranked references on four other seeds and at three times the steps. It stores the pairs that are no
longer apart as ties, and fails if one changes places. `halves` runs the default policies of each scenario on half of
its GPUs. The exit status is 1 if a check fails.
"""

import argparse
import logging
import sys
import tempfile
import warnings
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from statistics import geometric_mean
from typing import Any, Final

from benchmarks.publishing.command import status_of
from benchmarks.publishing.store import claim_folder, publish, read_results
from benchmarks.publishing.suite import summary
from benchmarks.publishing.suite_picture import draw
from benchmarks.quality.suite_setups import check_setups, throughput
from benchmarks.quality.suite_ties import check_pairs
from libra.core.errors import ResultWarning
from libra.results.plots.style import png_bytes
from sim.benchmarking import shipped, suite
from sim.benchmarking.result import BenchmarkResult, Outcome
from sim.benchmarking.runner import Simulations
from sim.benchmarking.suite import Scenario
from sim.benchmarking.text import THROUGHPUT
from sim.runner.provenance import provenance
from sim.sweeps.execute import LocalProcesses

PLOT: Final = Path(__file__).resolve().parents[2] / "docs" / "assets" / "benchmark.png"
MOST_ON_HALF: Final = 0.9
"""Of a scenario's throughput, the most that half of its GPUs may give."""
_INSTANCES: Final = "heterogeneous_rollout.instances"


def shipped_outcomes() -> list[Outcome]:
    """Return the shipped outcome of each reference in each scenario."""
    stored = shipped.read(list(suite.read_scenarios().values()))
    return [each for outcomes in stored.values() for each in outcomes]


def write(
    methods: Iterable[str], jobs: int, scenarios: Sequence[Scenario] = (), out: Path | None = None
) -> int:
    """Simulate these references, by default in all scenarios, and store their outcomes.

    out: a folder that keeps the simulations, so that an interrupted pass continues.
    """
    known, methods = list(suite.read_scenarios().values()), list(methods)
    references = suite.references_for(known)
    is_whole = set(methods) == set(references) and (not scenarios or all(each in scenarios for each in known))
    chosen = scenarios or known
    with _folder(out) as folder:
        for method in methods:
            sweep = suite.accepted_setups(method, references[method], chosen)
            shipped.write(_simulations(folder, jobs).outcomes(method, sweep, chosen))
    result = BenchmarkResult(shipped_outcomes(), "", Path(), ties=shipped.read_ties())
    PLOT.write_bytes(png_bytes(draw(result.frame)))
    print(result)
    summed = summary(result)
    if not is_whole:
        # The other outcomes are as old as before, so the study must still count as changed.
        summed = replace(summed, inputs=read_results()[summed.name].inputs)
    publish(summed)
    return 0


def other_seeds(scenarios: Sequence[Scenario] = (), jobs: int = 1, out: Path | None = None) -> int:
    """Print how many pairs are called apart, and each that is not so on other seeds and in longer runs."""
    outcomes = [each for each in shipped_outcomes() if not scenarios or each.scenario in scenarios]
    with _folder(out) as folder:
        return check_pairs(outcomes, _simulations(folder, jobs))


def _folder(out: Path | None) -> AbstractContextManager[str]:
    if out is None:
        return tempfile.TemporaryDirectory()
    claim_folder(out, publishes=True)
    return nullcontext(str(out / "simulations"))


def _simulations(folder: str, jobs: int) -> Simulations:
    return Simulations(Path(folder), provenance(), LocalProcesses(jobs), fresh=False)


def halved(setup: Mapping[str, Any]) -> dict[str, Any]:
    """Return a setup with half of the replicas and of the trainer's GPUs. The trainer gets a layout that fits."""
    kept = {key: value for key, value in setup.items() if not key.startswith("trainer.train_")}
    return kept | {
        "train_gpus": setup["train_gpus"] // 2,
        "trainer.logits_chunk_tokens": 1024,
        _INSTANCES: [each | {"count": each["count"] // 2} for each in setup[_INSTANCES] if each["count"] > 1],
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


def main() -> int:
    """Run one of the parts."""
    known = suite.read_scenarios()
    references = list(suite.references_for(known.values()))
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("part", choices=["setups", "write", "seeds", "halves"])
    parser.add_argument("--reference", action="append", choices=references, help="write only this")
    parser.add_argument("--scenario", action="append", choices=list(known), help="only this; not for halves")
    parser.add_argument("--jobs", type=int, default=1, help="cells at a time")
    parser.add_argument("--out", type=Path, help="keep the simulations of write or seeds here, to continue")
    args = parser.parse_args()
    if args.out and args.part not in ("write", "seeds"):
        parser.error(f"{args.part} keeps no simulations; leave out --out")
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore", ResultWarning)
    scenarios = [known[name] for name in args.scenario or known]
    if args.part == "setups":
        return check_setups(scenarios, args.jobs)
    if args.part == "write":
        return write(args.reference or references, args.jobs, scenarios, args.out)
    return halves() if args.part == "halves" else other_seeds(scenarios, args.jobs, args.out)


if __name__ == "__main__":
    sys.exit(status_of(main))

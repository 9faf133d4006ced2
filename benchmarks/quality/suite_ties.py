"""Repeats the benchmark's ranked references on other seeds and at three times the steps."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import Any, Final

from libra.system import atomic
from sim.benchmarking import shipped, suite
from sim.benchmarking.result import BenchmarkResult, Outcome
from sim.benchmarking.runner import Simulations
from sim.benchmarking.suite import AXIS, Scenario
from sim.benchmarking.text import paired_ratio

OTHER_SEEDS: Final = (9300, 9301, 9302, 9303)
LONGER: Final = 3


def check_pairs(outcomes: Sequence[Outcome], simulations: Simulations) -> int:
    """Print and store the pairs that are called apart, but not in the longer runs. Returns 1 if any reverses."""
    verdicts = BenchmarkResult(outcomes, "", Path()).frame["verdict"]
    ranked = [
        each for each, verdict in zip(outcomes, verdicts, strict=True) if verdict not in ("", "not ranked")
    ]
    names = list(dict.fromkeys(each.scenario.name for each in ranked))
    ties = {each for each in shipped.read_ties() if each[0] not in names}
    num_reversed = 0
    for name in names:
        own = [each for each in ranked if each.scenario.name == name]
        for first, second, is_reversed in _lost_differences(own, simulations):
            ties.add((name, min(first, second), max(first, second)))
            num_reversed += is_reversed
        lines = ",\n".join(json.dumps(each) for each in sorted(ties))
        atomic.write_file(shipped.ties_file(), f"[\n{lines}\n]\n")
    print(f"{num_reversed} pairs are reversed")
    return int(num_reversed > 0)


def _lost_differences(own: Sequence[Outcome], simulations: Simulations) -> Iterator[tuple[str, str, bool]]:
    """Yield the pairs of one scenario whose verdict changes, and whether it is then the opposite one."""
    longer = {each.method: _longer_runs(each, simulations) for each in own}
    pairs = [(a.method, b.method, paired_ratio([(a.runs, b.runs)])) for a, b in combinations(own, 2)]
    apart = [pair for pair in pairs if pair[2].verdict in ("won", "lost")]
    print(f"{own[0].scenario.name}: {len(apart)} of {len(pairs)} pairs are called apart", flush=True)
    for first, second, short in apart:
        long = paired_ratio([(longer[first], longer[second])])
        if long.verdict != short.verdict:
            is_reversed = long.verdict in ("won", "lost")
            print(
                f"  {first} over {second} is {short.mean:.3f}, and {long.mean:.3f} ({long.low:.3f} to "
                f"{long.high:.3f}) in longer runs: {'reversed' if is_reversed else 'a tie'}",
                flush=True,
            )
            yield first, second, is_reversed


def _longer_runs(outcome: Outcome, simulations: Simulations) -> Any:
    scenario = _longer(outcome.scenario, outcome.method, outcome.setup)
    settings = suite.references_for([scenario])[outcome.method]
    sweep = suite.sweep_of(outcome.method, settings, [scenario])
    keys = [(case, seed) for case in sweep.cases for seed in OTHER_SEEDS]
    own = replace(simulations, folder=simulations.folder / scenario.name)
    return own.cells(outcome.method, sweep, keys).droplevel(AXIS)


def _longer(scenario: Scenario, method: str, setup: str) -> Scenario:
    """Return the scenario with one setup, and with more steps and prompts. Its epochs stay."""
    tree = dict(scenario.setups_of(method)[setup])
    tree["total_steps"] *= LONGER
    tree["workload"] = tree["workload"] | {"num_prompts": LONGER * tree["workload"]["num_prompts"]}
    tree["sim.max_sim_s"] = LONGER * tree["sim"]["max_sim_s"]
    return replace(scenario, setups={setup: tree}, sync_setups={}, seeds=OTHER_SEEDS)

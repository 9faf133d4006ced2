"""Speed of the planner's search on one core.

    python -m benchmarks.speed.planner [--gpus 48,256,1024,10000] [--gate]

Unconstrained, with replicas of TP 1, 2, 4 and 8, for Qwen3-14B on A800; batches grow with the pool (one trajectory a
GPU, at least 256). `two degrees` is what bounds find hardest: replicas have to differ, and the router looks at no
lengths, so that they had better not; above 256 GPUs that goes through HiGHS.

`--gate` knows no seconds: function calls of a search, and the gap to the bound that it states.
"""

import argparse
import sys
import time
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.speed.calls import count_calls
from libra.config.document import apply_overrides, load_document
from libra.job.planning import problem_of, workload_sizes
from libra.job.resolve import resolve
from libra.job.resolved import Resolved
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Constraints, Problem
from libra.planner.search import solve

EXPERIMENT: Final = Path("experiments/base/qwen3_14b_a800_48gpu.yaml")
MAX_GAP: Final = 0.02


class Case(NamedTuple):
    """A pool. two_degrees: see the module."""

    num_gpus: int
    two_degrees: bool = False

    def __str__(self) -> str:
        return f"{self.num_gpus:,} GPUs{', two degrees' if self.two_degrees else ''}"


GATED: Final = {
    Case(48): 120_000,
    Case(256): 700_000,
    Case(1_024): 2_700_000,
    Case(1_024, two_degrees=True): 2_900_000,
}
"""Most function calls of a search. When the bounds were set: 87, 491, 1,980 and 2,112 thousand (CPython 3.11)."""


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.planner", description="Speed of the planner."
    )
    parser.add_argument("--gpus", default="48,256,1024,10000")
    parser.add_argument("--gate", action="store_true", help="exit 1 beyond the bounds")
    args = parser.parse_args()
    if args.gate:
        return gate()
    for num_gpus in map(int, args.gpus.split(",")):
        for two_degrees in (False, True):
            measure(Case(num_gpus, two_degrees))
    return 0


def measure(case: Case) -> None:
    """Print what a search takes and finds."""
    problem, sizes = problem_for(case), history()
    solve(problem, sizes)  # loads what is loaded on first use
    began_s = time.process_time()
    found = solve(problem, sizes)
    took_s = time.process_time() - began_s
    print(
        f"{case!s:>26} {took_s:7.3f} CPU s, gap {found.gap:.3%}, {found.num_plans:,} plans looked at: {found.plan}"
    )


def gate() -> int:
    """The bounds of `--gate`; exit status."""
    held = True
    for case, most in GATED.items():
        problem, sizes = problem_for(case), history()
        gap = solve(problem, sizes).gap
        calls = count_calls(lambda problem=problem, sizes=sizes: solve(problem, sizes))
        print(
            f"planner, {case}: {calls:,} function calls (gate {most:,}), gap {gap:.3%} (gate {MAX_GAP:.0%})"
        )
        held = held and calls <= most and gap <= MAX_GAP
    return 0 if held else 1


def problem_for(case: Case) -> Problem:
    """The planning problem of a case."""
    batch = max(256, case.num_gpus)
    return replace(
        problem_of(_experiment(), num_gpus=case.num_gpus),
        batch_size=batch,
        max_concurrent_rollouts=2 * batch,
        routing="evenly" if case.two_degrees else "by_length",
        constraints=Constraints(heterogeneous=case.two_degrees),
    )


@cache
def _experiment() -> Resolved:
    document = load_document(EXPERIMENT)
    apply_overrides(document, {"workload.num_prompts": 256}, "benchmark")
    return resolve(document, {})


@cache
def history() -> TrajectorySizes:
    """4,096 trajectories of the experiment's own workload."""
    return workload_sizes(_experiment())


if __name__ == "__main__":
    sys.exit(main())

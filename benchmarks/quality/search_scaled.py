"""Checks on large drawn jobs that ranking on a scale model finds as fast a winner as ranking on all replicas.

    python -m benchmarks.quality.search_scaled [--jobs N] [--count N] [--first N]

Each job is searched in both ways until it has a winner. Winners that differ then run on all replicas, on seeds that
neither search saw. The exit status is 1 if a scale model's winner misses the goal.
"""

import argparse
import logging
import random
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import fmean
from typing import Any, Final, NamedTuple
from unittest import mock

import sim
from benchmarks.publishing.command import status_of
from benchmarks.quality.searches import parse_drawn_jobs, quiet_folder
from sim.searches import searching
from sim.searches.result import SearchResult
from sim.searches.stages import Stages

_GOAL: Final = 0.98
_UNSEEN_SEEDS: Final = (100, 101)
_WORKLOADS: Final = (
    {"preset": "search_r1", "slots": {"calls": 96}},
    {"preset": "dapo_math"},
    {"preset": "polytrace_search"},
    {"preset": "tau_dialogue", "slots": {"calls": 256}},
)


class _Found(NamedTuple):
    """A search's result, and the CPU seconds until its winner."""

    result: SearchResult
    cpu_s: float


def _job(number: int) -> dict[str, Any]:
    draw = random.Random(number).choice
    return {
        "hardware_config": draw(("H100", "H200")),
        "cluster": {"num_nodes": draw((4, 8)), "gpus_per_node": 8},
        "model_arch_config": draw(("Qwen3-8B", "Qwen3-14B", "Qwen3-32B")),
        "workload": {"kind": "preset", **_WORKLOADS[number % len(_WORKLOADS)]},
        "batch_size": 1024,
        "n_samples": 8,
        "total_steps": 20,
        "max_head_offpolicyness": draw((0, 1)),
    }


def _until_winner(job: dict[str, Any], folder: Path) -> _Found:
    started_s = time.process_time()
    with mock.patch.object(Stages, "explain"):
        result = sim.search(job, out=folder, jobs=1, choices=False)
    return _Found(result, time.process_time() - started_s)


def _rate(found: _Found) -> float:
    runs = (sim.run(found.result.job, seed=seed, record="summary") for seed in _UNSEEN_SEEDS)
    return fmean(run.summary.to_dict()["trained_tokens_per_s"] for run in runs)


def measure(number: int) -> tuple[float, str]:
    """Return the throughput of a job's winner on a scale model over that of its exact winner, and a description."""
    job = _job(number)
    with quiet_folder() as folder:
        scaled = _until_winner(job, folder / "scaled")
        with mock.patch.object(searching, "usual_scale", return_value=1):
            exact = _until_winner(job, folder / "exact")
        winners = list(dict.fromkeys(each.result.winner for each in (scaled, exact)))
        ratio = _rate(scaled) / _rate(exact) if len(winners) > 1 else 1.0
    return ratio, f"{scaled.cpu_s:.0f} against {exact.cpu_s:.0f} CPU s; {' against '.join(winners)}"


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.quality.search_scaled", description=__doc__)
    numbers, jobs = parse_drawn_jobs(parser, count=4)
    logging.disable(logging.WARNING)
    ratios: list[float] = []
    with ProcessPoolExecutor(jobs) as pool:
        for number, (ratio, text) in enumerate(pool.map(measure, numbers), numbers.start):
            print(f"job {number}: {ratio:.3f}; {text}", flush=True)
            ratios.append(ratio)
    print(f"the worst winner has {min(ratios):.3f} of the throughput of the exact search's (goal: {_GOAL})")
    return int(min(ratios) < _GOAL)


if __name__ == "__main__":
    sys.exit(status_of(main))

"""Checks on small drawn jobs that a search's winner is never slower than the job that it was given.

    python -m benchmarks.quality.search_given [--jobs N] [--count N] [--first N]

Each job names a drawn layout and concurrency, and is searched with few candidates. The job and `best.yaml` then run
on the search's fresh seeds, and on as many seeds that the search never saw. The exit status is 1 if a winner misses
the goal on either.
"""

import argparse
import logging
import random
import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from statistics import fmean
from typing import Any, Final

import sim
from benchmarks.publishing.command import status_of
from benchmarks.quality.searches import parse_drawn_jobs, quiet_folder
from libra.core.errors import UserError

_GOAL: Final = 0.99
_UNSEEN_SEEDS: Final = (100, 101, 102)
_CONTEXT: Final = 12_288
_PRESETS: Final = (
    "polytrace_math",
    "polytrace_search",
    "search_r1",
    "tau_dialogue",
    "terminal_agent_prebuilt",
)


def _job(number: int) -> dict[str, Any]:
    draw = random.Random(number).choice
    num_gpus, batch_size, ahead = draw((2, 4, 8)), draw((16, 32)), draw((0, 0, 1))
    is_colocated = draw((True, True, False))
    rollout_gpus = num_gpus if is_colocated else num_gpus // 2
    tp = draw([size for size in (1, 2, 4, 8) if size <= rollout_gpus])
    job = {
        "hardware_config": draw(("H100", "H200", "A100")),
        "cluster": {"num_nodes": 1, "gpus_per_node": num_gpus},
        "model_arch_config": draw(("Qwen3-0.6B", "Qwen3-1.7B")),
        "cost": {"profile": "generic"},
        "workload": {
            "kind": "preset",
            "preset": draw(_PRESETS),
            "num_prompts": 64,
            "max_context_tokens": _CONTEXT,
        },
        "batch_size": batch_size,
        "n_samples": 4,
        "total_steps": 4,
        "max_head_offpolicyness": ahead,
        "max_concurrent_rollouts": batch_size * (ahead + 1),
        "colocate": is_colocated,
        "stream_training": draw((True, False)),
        "train_gpus": num_gpus if is_colocated else num_gpus - rollout_gpus,
        "trainer": {"logits_chunk_tokens": 1024},
        "heterogeneous_rollout": {
            "instances": [{"tp": tp, "count": rollout_gpus // tp}],
            "max_model_len": _CONTEXT,
        },
    }
    try:
        sim.check(job)
    except UserError:  # Some colocated layouts cannot stream.
        job["stream_training"] = False
    return job


def _rate(job: Any, seeds: Sequence[int]) -> float:
    summaries = (sim.run(job, seed=seed, record="summary").summary.to_dict() for seed in seeds)
    return fmean(each["trained_tokens_per_s"] for each in summaries)


def measure(number: int) -> tuple[str, list[float]]:
    """Return a job's winner, and its throughput over the job's on the fresh and on the unseen seeds."""
    job = _job(number)
    with quiet_folder() as folder:
        found = sim.search(job, out=folder, jobs=1, candidates=4, seeds=len(_UNSEEN_SEEDS), choices=False)
        both = (found.confirmation["seeds"], _UNSEEN_SEEDS)
        return found.winner, [_rate(found.job, seeds) / _rate(job, seeds) for seeds in both]


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.quality.search_given", description=__doc__)
    numbers, jobs = parse_drawn_jobs(parser, count=20)
    logging.disable(logging.WARNING)
    ratios: list[list[float]] = []
    with ProcessPoolExecutor(jobs) as pool:
        for number, (winner, own) in enumerate(pool.map(measure, numbers), numbers.start):
            print(f"job {number}: {own[0]:.3f} fresh, {own[1]:.3f} unseen; {winner}", flush=True)
            ratios.append(own)
    fresh, unseen = map(min, zip(*ratios, strict=True))
    print(
        f"the worst winner has {fresh:.3f} of its job's throughput on the fresh seeds, and {unseen:.3f} on others"
    )
    return int(min(fresh, unseen) < _GOAL)


if __name__ == "__main__":
    sys.exit(status_of(main))

"""Scores the estimate of a job's duration against whole simulations, on random jobs of the presets.

    python -m benchmarks.accuracy.duration [--draw N] [--jobs 10] [--seeds 3]

A job's truth is the mean of three whole runs on other seeds. The exit status is 1 if a goal is missed.
"""

import argparse
import random
import sys
import warnings
from statistics import fmean, median
from typing import Any, Final, NamedTuple

import sim

TRUTH_SEEDS: Final = (101, 102, 103)
MOST_RMS: Final = 0.08
LEAST_COVERAGE: Final = 0.85
MOST_HALF_WIDTH: Final = 0.10

_PRESETS: Final = (
    "dapo_math",
    "single_turn",
    "polytrace_math",
    "polytrace_long_math",
    "polytrace_code",
    "search_r1",
    "tau_dialogue",
)
_METHODS: Final[dict[str, dict[str, Any]]] = {
    "waits": {},
    "drops": {"policies.training.on_stale": "drop"},
    "filters": {"policies.training.dynamic_sampling": True, "workload.reward_probability": 0.4},
    "streams": {"stream_training": True},
    "partial rollouts": {"partial_rollout": True},
}


class Score(NamedTuple):
    """One estimate against the truth. The errors and the half-width of its interval are fractions."""

    time_error: float
    rate_error: float
    half_width: float
    is_covered: bool
    num_steps: float


def random_job(rng: random.Random) -> tuple[str, dict[str, Any]]:
    """Return a description and the settings of a job on 8 or 16 GPUs."""
    bound, preset = rng.choice([0, 1, 1, 2, 4, 8]), rng.choice(_PRESETS)
    method = rng.choice(list(_METHODS) if bound else ["waits", "filters"])
    num_nodes, tp = rng.choice([1, 2]), rng.choice([1, 2])
    num_gpus, is_colocated = 8 * num_nodes, bound == 0 and rng.random() < 0.7
    train_gpus = num_gpus if is_colocated else num_gpus // 2
    job = {
        "hardware_config": "H200",
        "model_arch_config": rng.choice(["Qwen3-4B", "Qwen3-8B"]),
        "cluster": {"num_nodes": num_nodes, "gpus_per_node": 8},
        "workload": {"kind": "preset", "preset": preset},
        "total_steps": rng.choice([120, 160, 200]),
        "batch_size": rng.choice([32, 48, 64]),
        "n_samples": rng.choice([4, 8]),
        "max_head_offpolicyness": bound,
        "colocate": is_colocated,
        "train_gpus": train_gpus,
        "heterogeneous_rollout": {"instances": [{"tp": tp, "count": train_gpus // tp}]},
    }
    return f"{preset}, bound {bound}, {method}, batch {job['batch_size']}", job | _METHODS[method]


def scores_of(job: dict[str, Any], seeds: range) -> list[Score]:
    """Estimate a job on each seed, and compare that with its truth."""
    whole = [sim.run(job, seed=seed, record="summary").summary.to_dict() for seed in TRUTH_SEEDS]
    hours, rate = (fmean(each[name] for each in whole) for name in ("job_hours", "trained_tokens_per_s"))
    estimates = (sim.run(job, seed=seed, record="summary", estimate=True).summary.to_dict() for seed in seeds)
    return [
        Score(
            each["job_hours"] / hours - 1,
            each["trained_tokens_per_s"] / rate - 1,
            each["job_hours_high"] / each["job_hours"] - 1,
            each["job_hours_low"] <= hours <= each["job_hours_high"],
            each["num_train_steps"],
        )
        for each in estimates
    ]


def _rms(errors: list[float]) -> float:
    return fmean(each**2 for each in errors) ** 0.5


def main() -> int:
    """Print each job's errors, and then the scores of all."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--draw", type=int, default=0, help="the seed from which the jobs are drawn")
    parser.add_argument("--jobs", type=int, default=10)
    parser.add_argument("--seeds", type=int, default=3, help="estimates of each job")
    args = parser.parse_args()
    warnings.simplefilter("ignore")
    rng, scores = random.Random(args.draw), list[Score]()
    for number in range(args.jobs):
        name, job = random_job(rng)
        first = 1000 + number * args.seeds  # Jobs that share a seed would err alike.
        scores += (own := scores_of(job, range(first, first + args.seeds)))
        shown = (
            f"{each.time_error:+.0%} (±{each.half_width:.0%}, {each.num_steps:.0f} steps)" for each in own
        )
        print(f"{name}: {', '.join(shown)}", flush=True)
    times, rates = [each.time_error for each in scores], [each.rate_error for each in scores]
    estimates = [each for each in scores if each.half_width >= 0]  # The others were simulated whole.
    coverage, width = (
        fmean(each.is_covered for each in estimates),
        median(each.half_width for each in estimates),
    )
    print(
        f"duration: mean {fmean(times):+.1%}, RMS {_rms(times):.1%}, worst {max(times, key=abs):+.0%}; "
        f"throughput: RMS {_rms(rates):.1%}; {fmean(each.num_steps for each in scores):.0f} steps on average\n"
        f"the interval holds in {coverage:.0%} of {len(estimates)} estimates, with a median half-width of {width:.1%}"
    )
    is_met = (
        max(_rms(times), _rms(rates)) <= MOST_RMS and coverage >= LEAST_COVERAGE and width <= MOST_HALF_WIDTH
    )
    return int(not is_met)


if __name__ == "__main__":
    sys.exit(main())

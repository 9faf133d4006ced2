"""Compare the step that `libra plan` predicts with a long simulation, under one limit and under two.

    python -m benchmarks.asynchrony.plans [--job NAME]

The exit status is 1 if an error exceeds 15 %.
"""

import argparse
import logging
import sys
import warnings
from collections.abc import Mapping
from math import ceil
from typing import Any, Final

import sim
from libra.job.planning import configured_plan, problem_of, with_mean_skipping, workload_sizes
from libra.planner.search import SharedModel
from libra.planner.step_model import StepModel
from sim.api.job_check import given_job
from sim.benchmarking.suite import read_scenarios

STEPS: Final = 32
MOST_ERROR: Final = 0.15
LIMITS: Final = ((1, 1), (0.5, None), (1, 2), (1, None), (4, None))
"""The batches ahead and the age limit."""
_INSTANCES: Final = "heterogeneous_rollout.instances"
_DAPO: Final = "configs/dapo_math_cmlfq_qwen3_4b.yaml"
_PLAIN: Final = {"heterogeneous_rollout.scheduling": {}, "global_resource_planner.enabled": False}


def jobs() -> dict[str, tuple[Any, dict[str, Any]]]:
    """Return each job's experiment and settings."""
    split = {"colocate": False, "train_gpus": 4, _INSTANCES: [{"tp": 2, "count": 2}]}
    found: dict[str, tuple[Any, dict[str, Any]]] = {
        "reasoning": ("reasoning", {}),
        "reasoning_split": ("reasoning", split),
        "dapo": (_DAPO, _PLAIN),
    }
    for name in ("shell", "airline", "code_split"):
        setup = next(iter(read_scenarios()[name].setups.values()))
        found[name] = (dict(setup), {"workload.num_prompts": 4096, "sim.max_sim_s": 10**6})
    return found


def with_limits(
    experiment: Any, settings: Mapping[str, Any], ahead: float, age: int | None
) -> dict[str, Any]:
    """Return the settings with these limits, and with room for all that they let start."""
    batch_size = int(sim.check(experiment, set=settings).values.at["batch_size", "value"])
    in_flight = ceil((1 + ahead) * batch_size)
    return {
        **settings,
        "total_steps": STEPS,
        "policies.admission.beyond_last_step": True,  # The steps stand for those of a long run.
        "max_batches_ahead": ahead,
        "max_head_offpolicyness": age,
        "max_concurrent_rollouts": in_flight,
        "heterogeneous_rollout.scheduling.max_queue_length": in_flight,
        "start_ahead.max_environments": None,
    }


def predicted_s(experiment: Any, settings: Mapping[str, Any]) -> float:
    """Return the step that `libra plan` prints for the experiment's own setup."""
    given = given_job(experiment, None, None, settings, None, None, None, None)
    resolved = with_mean_skipping(given)
    plan = configured_plan(resolved.experiment)
    assert plan is not None
    model = SharedModel if resolved.experiment.colocate else StepModel
    return model(problem_of(resolved), workload_sizes(resolved)).predict(plan).step_s


def simulated_s(experiment: Any, settings: Mapping[str, Any]) -> float:
    """Return the mean step after those that the first batches fill."""
    finished_s = sim.run(experiment, set=settings).train_steps["finished_s"].to_numpy()
    first = ceil(settings["max_batches_ahead"]) + 1
    return float(finished_s[-1] - finished_s[first]) / (len(finished_s) - 1 - first)


def main() -> int:
    """Print a line for each job and pair of limits."""
    known = jobs()
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--job", action="append", choices=list(known), help="only this one")
    args = parser.parse_args()
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    errors: list[float] = []
    for name in args.job or known:
        experiment, own = known[name]
        for ahead, age in LIMITS:
            settings = with_limits(experiment, own, ahead, age)
            predicted, simulated = predicted_s(experiment, settings), simulated_s(experiment, settings)
            errors.append(predicted / simulated - 1)
            print(
                f"{name}, {ahead} ahead, age {age}: {predicted:.1f} s for {simulated:.1f} s, {errors[-1]:+.0%}"
            )
    return int(max(map(abs, errors)) > MOST_ERROR)


if __name__ == "__main__":
    sys.exit(main())

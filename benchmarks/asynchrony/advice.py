"""Compare the step that advice gives for random asynchronous verl jobs with a simulation on another seed.

    python -m benchmarks.asynchrony.advice [--first N] [--jobs N]

The simulation has 24 steps after its warm-up, all replicas, and groups that are drawn at random. The exit status is 1
if an error exceeds 15 %.
"""

import argparse
import logging
import random
import sys
import tempfile
import warnings
from math import ceil
from pathlib import Path
from typing import Final

import sim
from sim.advice.preparing import prepare
from sim.advice.request import Request, read_inputs

STEPS: Final = 24
MOST_ERROR: Final = 0.15
_SCRIPT: Final = """python3 -m verl.trainer.main_ppo algorithm.adv_estimator=grpo \\
  data.train_batch_size={prompts} data.max_prompt_length=1024 data.max_response_length={longest} \\
  actor_rollout_ref.model.path=Qwen/{model} actor_rollout_ref.actor.ppo_mini_batch_size={prompts} \\
  actor_rollout_ref.actor.use_dynamic_bsz=True actor_rollout_ref.actor.ppo_max_token_len_per_gpu=18000 \\
  actor_rollout_ref.rollout.name=vllm actor_rollout_ref.rollout.n=8 \\
  actor_rollout_ref.rollout.tensor_model_parallel_size={tp} trainer.nnodes=1 trainer.n_gpus_per_node=8 \\
  trainer.total_training_steps=100 trainer.v1.trainer_mode={mode} trainer.v1.{mode}.num_warmup_batches={ahead} \\
  trainer.v1.sampler.max_off_policy_strategy={strategy} trainer.v1.sampler.max_off_policy_threshold={threshold}"""
_SPLIT: Final = """ \\
  trainer.v1.separate_async.parameter_sync_step=1 actor_rollout_ref.rollout.checkpoint_engine.backend=nccl \\
  actor_rollout_ref.rollout.nnodes=1 actor_rollout_ref.rollout.n_gpus_per_node=8"""


def random_job(number: int) -> tuple[str, int]:
    """Return a launch script, and its mean response."""
    rng = random.Random(number)
    ahead, mode = rng.choice([1, 1, 2]), rng.choice(["colocate_async", "separate_async"])
    strategy, threshold = rng.choice([("wait", ahead + 1), ("wait", ahead + 2), ("drop", 8)])
    script = _SCRIPT.format(
        prompts=rng.choice([16, 16, 32, 64]),
        longest=rng.choice([8192, 16384]),
        model=rng.choice(["Qwen3-1.7B", "Qwen3-4B", "Qwen3-8B"]),
        tp=rng.choice([1, 2, 4]),
        mode=mode,
        ahead=ahead,
        strategy=strategy,
        threshold=threshold,
    )
    return script + _SPLIT * (mode == "separate_async") + "\n", rng.choice([500, 1000, 2500])


def steps_s(number: int, folder: Path) -> tuple[float, float]:
    """Return a job's step by advice, and by the long simulation."""
    script, mean_tokens = random_job(number)
    (path := folder / "job.sh").write_text(script)
    request = Request(path, gpu="H100", mean_response_tokens=mean_tokens, framework_version="0.9.0")
    job = prepare(read_inputs(request), folder, lambda work: None)
    assert job.lengths is not None
    given = job.study.given()
    first = ceil(job.job["staleness"]) + 1
    settings = {
        "workload": job.lengths.workload | {"order": "sample", "num_epochs": 16},
        "total_steps": first + STEPS + 1,
        "sim.max_sim_s": 10**7,
    }
    finished_s = sim.run(given.tree, set=settings, seed=1).train_steps["finished_s"].to_numpy()
    return job.timer.times(given).step_s, float(finished_s[-1] - finished_s[first]) / STEPS


def main() -> int:
    """Print a line for each job."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--first", type=int, default=200, help="the number of the first job")
    parser.add_argument("--jobs", type=int, default=20, help="how many")
    args = parser.parse_args()
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    errors: list[float] = []
    for number in range(args.first, args.first + args.jobs):
        with tempfile.TemporaryDirectory() as folder:
            advised_s, simulated_s = steps_s(number, Path(folder))
        errors.append(advised_s / simulated_s - 1)
        print(f"job {number}: {advised_s:.1f} s for {simulated_s:.1f} s, {errors[-1]:+.0%}", flush=True)
    return int(max(map(abs, errors)) > MOST_ERROR)


if __name__ == "__main__":
    sys.exit(main())

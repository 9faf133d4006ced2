"""Small verl jobs and logs for the tests of advice."""

from contextlib import nullcontext
from pathlib import Path
from tempfile import mkdtemp
from unittest import mock

from sim.advice.diagnosis import diagnosed
from sim.advice.request import Request, read_inputs

JOB = {
    "algorithm.adv_estimator": "grpo",
    "data.train_batch_size": 16,
    "data.max_prompt_length": 512,
    "data.max_response_length": 1024,
    "trainer.nnodes": 1,
    "trainer.n_gpus_per_node": 8,
    "A.model.path": "Qwen/Qwen2.5-7B",
    "A.model.use_remove_padding": True,
    "A.rollout.name": "vllm",
    "A.rollout.n": 4,
    "A.rollout.tensor_model_parallel_size": 1,
    "A.actor.ppo_mini_batch_size": 16,
    "A.actor.use_dynamic_bsz": True,
    "A.actor.ppo_max_token_len_per_gpu": 4096,
}


def script(folder: Path, changes: dict[str, object] | None = None) -> Path:
    """Write `JOB` with these changes, in which None removes a key."""
    keys = {key.replace("A.", "actor_rollout_ref."): value for key, value in (JOB | (changes or {})).items()}
    words = " ".join(f"{key}={value}" for key, value in keys.items() if value is not None)
    (path := folder / "run.sh").write_text(f"python3 -m verl.trainer.main_ppo {words}\n")
    return path


def log(folder: Path, times_s: dict[str, float], more: str = "", head: str = "") -> Path:
    """Write four equal steps with these timers, and responses of 300 tokens."""
    line = "".join(f" - timing_s/{name}:{seconds}" for name, seconds in times_s.items())
    lengths = " - response_length/mean:300.0 - prompt_length/mean:100.0"
    (path := folder / "train.log").write_text(
        head + "".join(f"step:{n}{lengths}{line}{more}\n" for n in range(4))
    )
    return path


def without_executor():
    """Leave out the same job for Libra's executor, whose plan takes most of the time of a preparation."""
    return mock.patch("sim.advice.preparing._add_executor")


def prepared(path: Path, scratch: Path | None = None, *, for_executor: bool = False, **request):
    """Return the job with its fit, before any search."""
    scratch = Path(mkdtemp(dir=scratch or path.parent))
    inputs = read_inputs(Request(path, **({"gpu": "H100"} | request)))
    with nullcontext() if for_executor else without_executor():
        return diagnosed(inputs, scratch, lambda work: None)


def step_s(job) -> float:
    return job.timer.times(job.study.given()).step_s + job.timer.unexplained_s

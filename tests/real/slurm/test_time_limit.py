"""A run on real vLLM and Megatron that needs six allocations, in stand-ins for the site's containers."""

import json

import pytest
import yaml
from safetensors.numpy import load_file

from libra.core import events as ev
from libra.system.slurm.commands import ask
from tests.support.containers import write_runtimes
from tests.support.slurm_runs import SlurmRun

pytestmark = [pytest.mark.real, pytest.mark.timeout(3600), pytest.mark.filterwarnings("default")]

STEPS, BATCH = 12, 16
REWARD = """
import os, time
from pathlib import Path
from scoring import vowels

def score(response):
    steps = Path(__file__).with_name("limited") / "steps.jsonl"
    allowed = 2 * (int(os.environ.get("SLURM_RESTART_COUNT", 0)) + 1)
    while steps.exists() and len(steps.read_text().splitlines()) >= allowed:
        time.sleep(1)  # The third step of an allocation outlasts it, however fast the machine is.
    return vowels(response)
"""


@pytest.fixture
def job(hosts, model):
    """Sampling is seeded and on-policy, and the loss uses the trainer's own log-probs, so the batches are fixed."""
    folder = hosts.shared
    (folder / "rows.jsonl").write_text(
        "".join(json.dumps({"prompt": f"Say {n}."}) + "\n" for n in range(100))
    )
    (folder / "reward.py").write_text(REWARD)
    (folder / "scoring.py").write_text("def vowels(text):\n    return sum(map(ord, text)) % 7 / 7\n")
    settings = {
        **{"model": str(model), "data": "rows.jsonl", "reward": "reward.py:score", "hardware_config": "CPU"},
        **{"total_steps": STEPS, "batch_size": BATCH, "n_samples": 4, "max_head_offpolicyness": 0},
        **{"colocate": False, "train_gpus": 1, "cluster": {"num_nodes": 2, "gpus_per_node": 1}},
        "heterogeneous_rollout": {
            "instances": [{"tp": 1}],
            "max_model_len": 128,
            "engine": {"block_size": 32},
        },
        "workload.environment.reward_timeout_s": 3600,
        "executor.sampling": {"max_new_tokens": 8, "seeded": True},
        "executor.engines": {"dtype": "float32", "kv_cache_memory_bytes": 2**25, "startup_timeout_s": 900},
        "executor.checkpoint.interval_steps": 0,
        "executor.weight_sync.mode": "disk",
        "executor.trainer.dtype": "float32",
        "executor.trainer.optimizer.lr": 0.003,
        "executor.trainer.grpo": {"recompute_logprobs": True, "importance_cap": None},
    }
    (folder / "job.yaml").write_text(yaml.safe_dump(settings))
    return folder / "job.yaml"


def test_five_time_limits_cost_no_step_no_requeue_and_no_bit_of_the_weights(hosts, model, job):
    folder = hosts.shared
    runtimes = write_runtimes(folder / "bin", model)
    calm, run = SlurmRun(hosts, folder / "calm"), SlurmRun(hosts, folder / "limited")
    pyxis = ["--container-image=libra.sqsh", f"--container-mounts={model}:{model}", "--mem=16G"]
    calm.submit(job, f"slurm.options={json.dumps(pyxis)}", PATH=f"{runtimes}:{hosts.env['PATH']}")
    calm.assert_done(STEPS, BATCH, num_attempts=1)

    site = {"time": "01:00:00", "max_requeues": 1, "prologue": [f"PATH={runtimes}:$PATH"]}
    site["container"] = ["apptainer", "exec", "--nv", "--bind", str(model), "libra.sif"]
    run.submit(job, f"slurm={json.dumps(site)}")
    for edited in (job, folder / "reward.py", folder / "scoring.py"):
        edited.write_text("not what was submitted (")
    for number in range(
        1, 6
    ):  # A fixed short limit would depend on how long this machine takes to start vLLM.
        run.until(lambda number=number: len(run.steps()) == 2 * number)
        ask(
            ["scontrol", "update", f"JobId={run.job_id}", "TimeLimit=15"]
        )  # within the margin, so Slurm signals
        run.until(lambda number=number: run.job.num_requeues == number)
        ask(["scontrol", "update", f"JobId={run.job_id}", "TimeLimit=60"])
    run.assert_done(STEPS, BATCH, num_attempts=6)
    assert [event.version for event in run.events(ev.RunStarted)] == [0, 2, 4, 6, 8, 10]
    assert run.job.num_requeues == 5
    start, wanted, found = (
        load_file(each / "model.safetensors") for each in (model, calm.out / "final", run.out / "final")
    )
    moved, apart = (max(abs(each[name] - wanted[name]).max() for name in wanted) for each in (start, found))
    print(
        f"\n{run.job.num_requeues} requeues; training moved the weights by {moved:.3g}; the runs differ by {apart}"
    )
    assert moved > 1e-2
    assert apart == 0


@pytest.mark.parametrize("runtime", ["apptainer", "pyxis"])
def test_a_container_that_does_not_see_the_model_is_refused_with_the_option_to_add(
    hosts, model, job, runtime
):
    runtimes = write_runtimes(hosts.shared / "bin", model)
    site = {
        "apptainer": "{container: [apptainer, exec, a.sif]}",
        "pyxis": "{options: [--container-image=a.sqsh]}",
    }
    words = ("check", job, "--submit", "--out", hosts.shared / "run", f"--set=slurm={site[runtime]}")
    said = hosts.executor(*words, PATH=f"{runtimes}:{hosts.env['PATH']}").stderr.splitlines()[-1]
    assert "the container cannot be used on node2 (ls: cannot access" in said
    assert ("--bind" if runtime == "apptainer" else "--container-mounts") in said

"""Trained drafts and FP8 weights on real vLLM engines, whose sleep discards weights as it does on a GPU."""

import asyncio
import json
import math
import re
import time
from contextlib import closing

import numpy as np
import pytest
import yaml
from safetensors.numpy import load_file

from executor.engines import command
from executor.engines.http.session import new_session
from executor.engines.http.wire import GenerateRequest
from executor.engines.launch import ReplicaPlan, VllmLauncher
from executor.engines.replica import RealReplica
from executor.engines.weights import DiskUpdate
from executor.system.launchers.local import LocalLauncher
from executor.testing.tiny_model import make_tiny_model
from libra.config.executor.block import EnginesConfig
from libra.config.schema import EngineConfig
from libra.core.ids import ReplicaId, WeightVersion
from libra.cost.serving.speculation import KEY, SpeculationConfig
from sim.cli.main import main
from tests.real.test_colocated import check_run
from tests.real.test_run import Command, steps_of
from tests.support.drafts import with_eagle3, with_mtp

pytestmark = [pytest.mark.real, pytest.mark.timeout(900), pytest.mark.filterwarnings("default")]

EXTENSION = "tests.support.discarding_sleep.WorkerExtension"
RUN = f"""import sys, executor.cli.main, executor.engines.command
executor.engines.command._EXTENSION = {EXTENSION!r}
sys.exit(executor.cli.main.main())"""
JOB = (
    "{kind: 'benchmarks.gpu.whole_run.job:JobEnvironment', prompts: 4, prompt_tokens: 24, output_tokens: 32}"
)
SETS = (
    f"workload={{kind: environment, environment: {JOB}}}", "total_steps=3", "batch_size=8", "n_samples=4",
    "max_concurrent_rollouts=8", "max_head_offpolicyness=0", "colocate=true", "train_gpus=1",
    "cluster.gpus_per_node=1", "heterogeneous_rollout.instances=[{tp: 1}]", "executor.weight_sync.mode=direct",
    "heterogeneous_rollout.engine.max_num_seqs=8", "executor.sampling.max_new_tokens=32",
    "executor.metrics_period_s=0.05", "executor.max_trainer_restarts=0", "executor.engines.ports=19700-19749",
)  # fmt: skip
FP8 = "heterogeneous_rollout.engine.quantization=fp8"


def start(model, out, *sets):
    return Command("executor_cipher_cpu.yaml", model, out, *SETS, *sets, entry=("-c", RUN, "run"))


def drafted(method, root):
    model, draft = with_eagle3(root) if method == "eagle3" else (with_mtp(root), "")
    rows = ((1, 4, 3), (5, 8, 2))
    return model, {"method": method, "draft_model": str(draft), "num_speculative_tokens_per_batch_size": rows}


def assert_draft_stayed(log, num_sleeps):
    digests = re.findall(r"DRAFT ([1-9]\d* \w+)", log.read_text())
    assert (len(digests) >= num_sleeps, len(set(digests))) == (True, 1), digests


@pytest.mark.parametrize("method", ["eagle3", "mtp"])
def test_a_draft_survives_three_colocated_steps_and_the_run_reports_its_acceptance(tmp_path, method):
    model, speculation = drafted(method, tmp_path)
    sets = (f"{KEY}={json.dumps(speculation | {'enabled': True})}", "executor.trainer.optimizer.lr=3.0e-4")
    run = start(model, tmp_path / "run", *sets, f"model_arch_config={model}")
    check_run(run)
    assert_draft_stayed(next(run.out.rglob("replica_0.log")), 3)
    counted = [row for row in steps_of(run.out) if "drafts" in row]
    print(method, [(row["tokens_per_engine_step"], row["figures"]["logprob_diff_max"]) for row in counted])
    assert counted[-1]["version"] == 3
    assert counted[-1]["tokens_per_engine_step"] > 1.2
    assert f"{counted[-1]['tokens_per_engine_step']:.2f} tokens per engine step at step 3" in run.text()
    assert main(["acceptance", str(run.out), "--out", str(tmp_path / "measured.yaml")]) == 0
    measured = yaml.safe_load((tmp_path / "measured.yaml").read_text())["heterogeneous_rollout"]["engine"]
    assert measured["speculation"]["acceptance"]["accepted_tokens"][1] > 0.2
    if method == "mtp":
        first, final = (load_file(each / "model.safetensors") for each in (model, run.out / "final"))
        same = {name for name in first if np.array_equal(first[name], final[name])}
        assert {name for name in first if ".layers.2." in name} <= same
        assert "lm_head.weight" not in same


async def greedy_before_and_after_a_sleep(model, speculation, logs):
    config = EnginesConfig(ports="19750-19759", dtype="float32", kv_cache_memory_bytes=2**25)
    engine = EngineConfig(max_num_seqs=8, block_size=32, speculation=speculation)
    settings = {"max_model_len": 128, "gpu_memory_utilization": 0.9, "transfer": command.Transfer.DISK}
    logs.mkdir()
    with closing(LocalLauncher(config.host, config.ports)) as launcher:
        installed = command.find_vllm(config.python)
        engines = VllmLauncher(
            launcher, installed, config, engine, log_folder=logs, lendable=True, **settings
        )
        async with new_session("") as session:
            replica = RealReplica(ReplicaPlan(ReplicaId(0), 1), engines, session, config, time.monotonic)
            try:
                await replica.start(str(model), WeightVersion(0))
                found = []
                for version in (1, 2):
                    requests = [
                        GenerateRequest(
                            f"{version}-{i}", [65 + i] * 8, 8 + 4 * i, temperature=0.0, ignore_eos=True
                        )
                        for i in range(6)
                    ]
                    found += [
                        each.token_ids
                        for each in await asyncio.gather(*map(replica.client.generate, requests))
                    ]
                    await replica.sleep(300.0)
                    await replica.load_weights(
                        WeightVersion(version), DiskUpdate(str(model)), deadline_s=300.0
                    )
                return found, (await replica.client.metrics()).accepted_tokens
            finally:
                await replica.stop()


@pytest.mark.parametrize("method", ["eagle3", "mtp"])
def test_greedy_output_equals_that_without_a_draft_also_after_a_disk_sync(tmp_path, monkeypatch, method):
    monkeypatch.setattr(command, "_EXTENSION", EXTENSION)
    model, speculation = drafted(method, tmp_path)
    (wanted, none), (found, accepted) = (
        asyncio.run(
            greedy_before_and_after_a_sleep(model, SpeculationConfig(on, **speculation), tmp_path / str(on))
        )
        for on in (False, True)
    )
    print(f"{method}: {accepted} of {sum(map(len, found))} tokens were drafted")
    assert (found, none, accepted > 60) == (wanted, 0, True)
    assert found[:6] == found[6:]
    assert_draft_stayed(tmp_path / "True/replica_0.log", 2)


SPLIT = ("colocate=false", "cluster.gpus_per_node=2")


@pytest.mark.parametrize(
    "sets", [(), SPLIT, (*SPLIT, "executor.weight_sync.mode=disk")], ids=["handover", "broadcast", "disk"]
)
def test_engines_in_fp8_follow_the_trainer_through_syncs_and_a_resume(tmp_path, sets):
    model = make_tiny_model(tmp_path / "tiny", hidden_size=128, initializer_range=0.05)
    sets += (FP8, "executor.engines.dtype=bfloat16", "executor.trainer.grpo.kl_coef=0.001")
    sets += ("executor.trainer.optimizer.lr=1.0e-2",)
    for steps in (2, 3) if "colocate=false" not in sets else (3,):
        run = start(model, tmp_path / "run", *sets, f"total_steps={steps}")
        assert run.end() == 0, run.text()
        run.assert_gone()
    figures = [row["figures"] for row in steps_of(run.out)]
    gaps, moved = [each["logprob_diff_mean"] for each in figures], math.sqrt(2 * figures[-1]["kl"])
    print(f"engine against trainer {gaps}, trainer against start {moved:.2f}")
    assert len(gaps) == 3
    assert 0.01 < min(gaps) <= max(gaps) < moved / 5
    assert "quantization=fp8_per_channel" in next(run.out.rglob("replica_0.log")).read_text()
    assert "log-probs differ" not in run.log.read_text()

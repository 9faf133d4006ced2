"""Starts the engines and verl's own command. Ray and verl listen on all interfaces, so only loopback may exist."""

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import pandas as pd

from executor.testing.tiny_model import make_tiny_model

HERE = Path(__file__).resolve().parent
ENGINE_PYTHON = HERE.parents[2] / ".venv/bin/python"
"""verl's environment has no vLLM, whose CPU build needs another torch."""
ADDRESSES = ("127.0.0.1:18701", "127.0.0.1:18702")
TOOL_S = 0.2
TOOL_CALL = f'<tool_call>{{"name": "wait", "arguments": {{"seconds": {TOOL_S}}}}}</tool_call>'
WORDS = (TOOL_CALL, *(f"w{number} " for number in range(100)))
NUM_PROMPTS, GROUP_SIZE, RESPONSE_TOKENS = 8, 4, 384
RAY_INIT = {"num_cpus": 16, "num_gpus": 2, "include_dashboard": False, "object_store_memory": 300_000_000}
"""The GPUs are only names."""
TOOL_LOOP = (
    "actor_rollout_ref.rollout.agent.default_agent_loop=tool_agent",
    "actor_rollout_ref.rollout.multi_turn.enable=true",
    f"actor_rollout_ref.rollout.multi_turn.function_tool_path={HERE / 'tools.py'}",
)


def has_only_loopback():
    return [name for _, name in socket.if_nameindex()] == ["lo"]


def environment(home):
    """The variables of every process. The file in `home` keeps Ray from asking the clouds' metadata services."""
    assert has_only_loopback()
    (home / "ray_bootstrap_config.yaml").write_text("{}\n")
    return {
        "HOME": str(home),
        "PYTHONPATH": str(HERE.parents[2]),
        "PYTHONUNBUFFERED": "1",
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_DEDUP_LOGS": "0",
        "RAY_enable_worker_prestart": "0",
        "RAY_worker_register_timeout_seconds": "300",
        "RAY_agent_register_timeout_ms": "600000",
        "RAY_raylet_start_wait_time_s": "200",
        "VERL_USE_EXTERNAL_MODULES": "tests.support.verl_cpu.cpu_platform",
        "VERL_ENGINE_DEVICE": "cuda",
        "LIBRA_TEST_ENGINES": ",".join(ADDRESSES),
        "VLLM_SERVER_DEV_MODE": "1",
        "VLLM_HOST_IP": "127.0.0.1",
        "VLLM_NO_USAGE_STATS": "1",
        "VLLM_CPU_CI_ENV": "1",
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
        "DO_NOT_TRACK": "1",
        "HF_HUB_OFFLINE": "1",
        "OMP_NUM_THREADS": "1",
        "TORCHDYNAMO_DISABLE": "1",
        "GLOO_SOCKET_IFNAME": "lo",
    }


@contextlib.contextmanager
def started(argv, folder, log):
    """A process in `folder`, which is killed at the end with its process group."""
    with (folder / log).open("w") as file:
        options = {"stdout": file, "stderr": file, "start_new_session": True}
        process = subprocess.Popen(argv, cwd=folder, env=os.environ | environment(folder), **options)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@contextlib.contextmanager
def engines(folder):
    """Two vLLM engines on a tiny model, whose folder this yields. Its answers have about 100 tokens."""
    model = make_tiny_model(folder / "model", words=WORDS)
    command = [
        str(ENGINE_PYTHON),
        "-m",
        "executor.engines.cpu_server",
        "--model",
        str(model),
        "--host",
        "127.0.0.1",
    ]
    command += ["--dtype", "float32", "--enforce-eager", "--max-model-len", "2048", "--enable-scale-out"]
    command += ["--kv-cache-memory-bytes", "100000000", "--disable-uvicorn-access-log"]
    command += ["--enable-prompt-tokens-details"]
    with contextlib.ExitStack() as stack:
        for address in ADDRESSES:
            port = address.partition(":")[2]
            engine = stack.enter_context(started([*command, "--port", port], folder, f"engine{port}.log"))
            while not _is_up(address):
                assert engine.poll() is None, (folder / f"engine{port}.log").read_text()
                time.sleep(0.5)
        yield model


def _is_up(address):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with contextlib.suppress(OSError), opener.open(f"http://{address}/health", timeout=5):
        return True
    return False


def command(folder, model, *settings):
    """verl's command for five GRPO steps. Writes the prompts into `folder`."""
    row = {"data_source": "toy", "reward_model": {"ground_truth": ""}}
    rows = [row | {"prompt": [{"role": "user", "content": f"Say {number}"}]} for number in range(64)]
    pd.DataFrame(rows).to_parquet(folder / "rows.parquet")
    actor, rollout = "actor_rollout_ref.actor", "actor_rollout_ref.rollout"
    words = f"""
        algorithm.adv_estimator=grpo data.train_files=rows.parquet data.val_files=rows.parquet
        data.train_batch_size={NUM_PROMPTS} data.max_prompt_length=512 data.max_response_length={RESPONSE_TOKENS}
        data.dataloader_num_workers=0 actor_rollout_ref.model.path={model}
        actor_rollout_ref.model.use_remove_padding=false actor_rollout_ref.model.use_fused_kernels=false
        +actor_rollout_ref.model.override_config.attn_implementation=sdpa
        {actor}.strategy=fsdp2 {actor}.ppo_mini_batch_size={NUM_PROMPTS} {actor}.ppo_micro_batch_size_per_gpu=2
        {actor}.use_dynamic_bsz=false
        {actor}.use_torch_compile=false {actor}.fsdp_config.use_torch_compile=false {actor}.optim.lr=1e-4
        +{actor}.fsdp_config.mixed_precision={{param_dtype:fp32}}
        {rollout}.name=vllm {rollout}.n={GROUP_SIZE} {rollout}.tensor_model_parallel_size=1
        {rollout}.agent.num_workers=1 {rollout}.log_prob_micro_batch_size_per_gpu=2 {rollout}.enforce_eager=true
        reward.num_workers=1 reward.custom_reward_function.path={HERE / "reward.py"}
        transfer_queue.backend.SimpleStorage.num_data_storage_units=1
        trainer.device=cpu trainer.n_gpus_per_node=2 trainer.total_training_steps=5 trainer.logger=console
        trainer.val_before_train=false
    """.split()
    words += [f"++ray_kwargs.ray_init.{name}={value}" for name, value in RAY_INIT.items()]
    return [sys.executable, "-m", "verl.trainer.main_ppo", *words, *settings]


def logged_steps(log):
    """The metrics that verl has printed, a row for each step."""
    lines = re.findall(r"step:\d+ - .*", log)
    pattern = r"([\w/@.-]+):(?:np\.\w+\()?(-?[\d.]+(?:e[+-]?\d+)?)"
    return pd.DataFrame([{name: float(value) for name, value in re.findall(pattern, line)} for line in lines])

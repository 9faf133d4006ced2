"""A check that the installed vLLM accepts a run's GPU engine commands, before the job is queued.

It takes as long as importing vLLM, so only `check` and `submit` use it. `run` finds out when the engines
start.
"""

import json
import os
import re
import subprocess
from collections.abc import Sequence
from contextlib import closing
from itertools import dropwhile
from pathlib import Path
from typing import Any, Final

from executor.engines.command import EngineCommand, supported_versions
from executor.engines.vllm_plugins import dry_start
from executor.startup.checks.memory import Verdict
from executor.startup.launching import vllm_launcher
from executor.startup.plan import RunPlan
from executor.system.launchers.local import LocalLauncher
from libra.core.errors import UserError
from libra.cost.architectures import architecture_of
from libra.cost.hardware import GIB, find_gpu
from libra.job.runnable.vllm import Device
from libra.system.slurm.options import for_containers
from libra.usercode.shadowing import module_command

_ENGINE: Final = "heterogeneous_rollout.engine"
_EXTRA_ARGS: Final = "executor.engines.extra_args"
_KEYS: Final = {
    "--tensor-parallel-size": "heterogeneous_rollout.instances",
    "--max-model-len": "heterogeneous_rollout.max_model_len",
    "--max-num-seqs": f"{_ENGINE}.max_num_seqs",
    "--max-num-batched-tokens": f"{_ENGINE}.max_num_batched_tokens",
    "--block-size": f"{_ENGINE}.block_size",
    "--enable-prefix-caching": f"{_ENGINE}.enable_prefix_caching",
    "--quantization": f"{_ENGINE}.quantization",
    "--kv-cache-dtype": f"{_ENGINE}.kv_cache_dtype",
    "--speculative-config": f"{_ENGINE}.speculation",
    "--kv-transfer-config": f"{_ENGINE}.kv_transfer",
    "--dtype": "executor.engines.dtype",
    "--enable-return-routed-experts": "executor.trainer.routing_replay",
    "--enable-lora": "trainer.lora",
}
"""The config key behind each flag that vLLM may reject."""
_CAPABILITIES: Final = {"ampere": (8, 0), "ada": (8, 9), "blackwell": (10, 0), "blackwell_rtx": (12, 0)}
_HOPPER: Final = (9, 0)
_NEEDS_GPU: Final = re.compile(
    r"libcuda|NVIDIA driver|No CUDA GPUs|_OpNamespace|failed to be inspected|NVMLError"
)
"""Matches errors that are inconclusive, because a missing driver or missing vLLM kernels may cause them."""


def ask_vllm(plan: RunPlan) -> list[Verdict]:
    """Check that vLLM accepts the GPU engines' command lines, and raise UserError if it rejects one.

    An inconclusive check returns a warning.
    """
    installed = plan.installed
    if installed is None or installed.device is Device.CPU:
        return []
    if not installed.version or (plan.on_slurm and for_containers(plan.slurm.options)):
        return [
            Verdict("engines", "skipped", "vLLM was not asked, since its container starts only in the job")
        ]
    vllm, refusal = f"{installed.package} {installed.version}", _dry_run(plan, engine_commands(plan))
    if refusal is None:
        return [Verdict("engines", "ok", f"{vllm} accepts their settings")]
    message = " ".join(refusal["error"].replace("Value error, ", "").split()).rstrip(".")
    causes = refusal.get("causes")
    if not causes or _NEEDS_GPU.search(message):
        return [
            Verdict("engines", "warning", f"{vllm} could not check their settings on this host ({message})")
        ]
    if causes == [dry_start.MODEL]:
        raise UserError(
            f"{vllm} cannot serve {plan.model_path} ({message}); use another model, or a newer vLLM (Libra "
            f"supports {supported_versions()})",
            key="executor.model_path",
        )
    fix = "change it" if len(causes) == 1 else "change one of them"
    raise UserError(f"{' or '.join(causes)}: {vllm} refuses this ({message}); {fix}")


def engine_commands(plan: RunPlan) -> list[EngineCommand]:
    """Return the vLLM launch command for each kind of rollout replica in the run.

    Replicas that the planner's `force_*` settings will start later are included.
    """
    assert plan.installed is not None
    commands: list[EngineCommand] = []
    with closing(LocalLauncher("127.0.0.1", plan.config.engines.ports)) as unused:
        for each in filter(None, (plan, plan.as_forced())):
            engines = vllm_launcher(each, plan.installed, unused, Path("logs"))
            kinds = {
                (replica.tp, replica.replica_id in each.layout.dedicated): replica
                for replica in each.replicas
            }
            commands += [
                engines.command(own, str(plan.model_path), unused.address, 1) for own in kinds.values()
            ]
    return commands


def _argv_without_each_setting(argv: Sequence[str], extra_args: Sequence[str]) -> dict[str, list[str]]:
    """Map each setting's config key to a copy of the command line that omits that setting."""
    found: dict[str, list[str]] = {}
    for flag in filter(argv.__contains__, _KEYS):
        at = argv.index(flag)
        found[_KEYS[flag]] = [*argv[:at], *dropwhile(lambda word: not word.startswith("-"), argv[at + 1 :])]
    if count := len(extra_args):
        at = max(i for i in range(len(argv)) if tuple(argv[i : i + count]) == tuple(extra_args))
        found[_EXTRA_ARGS] = [*argv[:at], *argv[at + count :]]
    return found


def _dry_run(plan: RunPlan, commands: Sequence[EngineCommand]) -> dict[str, Any] | None:
    """Have vLLM validate the launch commands, and return the rejection's details, or None if all pass.

    If validation crashes or times out, the dict has only the key `error`.
    """
    config, gpu = plan.config.engines, find_gpu(plan.resolved.experiment.hardware_config)
    question = {
        "gpu": {
            "name": gpu.name,
            "capability": _CAPABILITIES.get(architecture_of(gpu), _HOPPER),
            "memory_bytes": int(gpu.memory_gib * GIB),
            "count": plan.layout.gpus_per_node,
        },
        "engines": [
            {"argv": each.argv, "without": _argv_without_each_setting(each.argv, config.extra_args)}
            for each in commands
        ],
    }
    container = plan.slurm.container if plan.on_slurm else ()
    if container:  # The image may set its own PYTHONPATH.
        container = (*container, "env", f"PYTHONPATH={commands[0].env['PYTHONPATH']}")
    try:
        done = subprocess.run(
            [*container, *module_command(config.python, dry_start.__name__), json.dumps(question)],
            env=os.environ | commands[0].env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=config.startup_timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return {
            "error": f"no answer within executor.engines.startup_timeout_s, {config.startup_timeout_s:g} s"
        }
    answers = re.findall(r'^\{"refusal": .*', done.stdout, re.MULTILINE)
    if not answers:
        return {
            "error": done.stderr.strip().rpartition("\n")[2]
            or f"no answer, and exit status {done.returncode}"
        }
    return json.loads(answers[-1])["refusal"]

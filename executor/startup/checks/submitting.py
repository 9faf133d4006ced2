"""Checks on the submitting host before a Slurm job is queued, such as whether vLLM accepts its engine commands.

Asking vLLM takes as long as importing it, so only `check` and `submit` do so. `run` finds out when the engines
start.
"""

import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import closing
from itertools import dropwhile
from pathlib import Path
from typing import Any, Final

from executor.engines.command import EngineCommand, supported_versions
from executor.engines.vllm_plugins import dry_start
from executor.startup.checks.memory import Verdict
from executor.startup.checks.preflight import look_at_environment
from executor.startup.launching import vllm_launcher
from executor.startup.plan import RunPlan
from executor.startup.shared_files import mount_of, own_scratch
from executor.system.launchers.containers import uses_container
from executor.system.launchers.local import LocalLauncher
from executor.tasks.tools.sandbox import NotConfined
from executor.tasks.tools.view import BadFolder
from libra.core.errors import OUT, Part, Subject, UserError
from libra.cost.hardware import GIB, architecture_of, find_gpu
from libra.job.runnable.vllm import Device
from libra.system.slurm.commands import ask, clusters_asked, on_cluster
from libra.system.slurm.config import for_containers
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


def cluster_hosts(options: Sequence[str] = ()) -> dict[str, str]:
    """Map each Slurm node's name to its short host name. The sbatch `options` select the cluster.

    Raises:
        UserError: If `sinfo` fails.
    """
    where = on_cluster(clusters_asked(options))
    listed = ask(["sinfo", *where, "--all", "--Node", "--noheader", "--format=%N %n"])
    rows = (line.split() for line in listed.splitlines())
    return {row[0]: row[-1].partition(".")[0] for row in rows if row}


def has_other_hosts(hosts: dict[str, str]) -> bool:
    """Return whether the cluster has any host other than this one."""
    return bool(set(hosts.values()) - {_this_host()})


def check_environment_ahead(plan: RunPlan, hosts: dict[str, str]) -> list[str]:
    """Check the environment on the submitting host, and return warnings about what may differ on the nodes.

    A login node may lack the compute nodes' network, namespaces or container runtime.

    Raises:
        UserError: If the job would expose private folders to the model, or if this host is the only node and cannot
            isolate the model's code.
    """
    held_out = plan.splits.held_out
    is_the_node = not has_other_hosts(hosts) and not uses_container(plan.slurm)
    try:
        look_at_environment(plan.environment)
        if held_out and is_the_node:
            look_at_environment(held_out.environment)
    except UserError as error:
        if isinstance(error, BadFolder) or (isinstance(error, NotConfined) and is_the_node):
            raise
        return [f"warning: the job will be rejected if this holds on its nodes too: {error}"]
    return []


def check_reach(
    plans: Sequence[RunPlan], experiment: Path, root: Path, hosts: dict[str, str]
) -> list[Verdict]:
    """Warn if compute nodes may be unable to access the job's paths, and raise UserError if they cannot."""
    verdicts, here = list[Verdict](), _this_host()
    if unknown := sorted(plans[0].slurm.addresses.keys() - hosts.keys()):
        found = f"Slurm has no node {unknown[0]}, so that address is not used; use the names that `sinfo -N` shows"
        verdicts.append(Verdict("slurm.addresses", "warning", found))
    if not has_other_hosts(hosts):
        return verdicts
    needed: list[tuple[Part, Path]] = [
        (OUT, root),
        ("the experiment", experiment),
        ("Python", Path(sys.prefix)),
    ]
    needed += [(Subject("executor.model_path"), plan.model_path) for plan in plans if not plan.repo_id]
    adapters = (plan.trainer.lora.adapter_path for plan in plans if plan.trainer.lora)
    needed += [(Subject("trainer.lora.adapter_path"), Path(each)) for each in adapters if each]
    named = ((key, getattr(plan.trainer.grpo, key)) for plan in plans for key in ("advantage", "loss"))
    needed += [(Subject(f"executor.trainer.grpo.{key}"), Path(name)) for key, name in named if ".py:" in name]
    for place, path in needed if here not in hosts.values() else ():
        if scratch := own_scratch(path):
            raise UserError(
                (place, f": {path} is in {scratch} of {here}, which the nodes cannot see"),
                fix="use a file system that all nodes share",
            )
    if (mount := mount_of(root)).is_local:
        found = (
            f"{root} is on {here}'s own disk ({mount.kind}); the job fails unless its nodes mount that too"
        )
        verdicts.append(Verdict("--out", "warning", found))
    return verdicts


def _this_host() -> str:
    return socket.gethostname().partition(".")[0]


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

"""Which launchers a run gets, for programs and for engines; `static` is `local` without engines of its own."""

import contextlib
import hashlib
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from executor.engines.command import Installed, Transfer
from executor.engines.launch import EngineLauncher, StaticLauncher, VllmLauncher
from executor.runtime.store.run_folder import RunFolder
from executor.startup._checks.speculation import engine_of
from executor.startup._threads import cpu_threads
from executor.startup.plan import RunPlan
from executor.system.launchers.allocation import Allocation, current_allocation
from executor.system.launchers.base import Launcher
from executor.system.launchers.local import LocalLauncher
from executor.system.launchers.slurm import StepSettings, slurm_launcher
from libra.config.unchecked import value_at

_KV = "kv"


def allocation_for(plan: RunPlan) -> Allocation | None:
    """None without Slurm, and outside of a job. Raises UserError where the job is over, or too small."""
    allocation = current_allocation(plan.slurm.addresses) if plan.abilities.needs_allocation else None
    if allocation is not None:
        cluster = plan.resolved.experiment.cluster
        allocation.require(cluster.num_nodes, cluster.gpus_per_node if plan.layout.on_gpus else 0)
    return allocation


@contextlib.asynccontextmanager
async def open_launcher(
    plan: RunPlan, allocation: Allocation | None, owner: str, report: Callable[[str], None]
) -> AsyncIterator[Launcher]:
    """owner: tells this run's steps from others in the same job. report: hears of lost nodes. Raises UserError."""
    config = plan.config
    if allocation is None:
        with contextlib.closing(LocalLauncher(config.engines.host, config.engines.ports)) as local:
            yield local
        return
    prefix = f"libra-{hashlib.sha256(owner.encode()).hexdigest()[:6]}-"
    # Agents start before the run has a folder, and all that matters of their logs is in the messages.
    with tempfile.TemporaryDirectory(prefix=prefix) as logs:
        ports, silence_s = config.engines.ports, config.heartbeat_timeout_s
        settings = StepSettings(
            plan.slurm, prefix, ports, Path(logs), silence_s, report, config.trainer_python
        )
        async with slurm_launcher(allocation, plan.layout.used_nodes, settings) as launcher:
            yield launcher


def engine_launcher(plan: RunPlan, launcher: Launcher, folder: RunFolder) -> EngineLauncher:
    """How the run's engines come to be."""
    if plan.installed is None:
        return StaticLauncher(plan.config.engines.endpoints, len(plan.replicas))
    return vllm_launcher(plan, plan.installed, launcher, folder.logs)


def vllm_launcher(plan: RunPlan, installed: Installed, launcher: Launcher, logs: Path) -> VllmLauncher:
    """Return the launcher of the run's own engines, which write into the folder `logs`."""
    config, rollout = plan.config, plan.resolved.experiment.heterogeneous_rollout
    engines, is_open = plan.engines, value_at(plan.resolved.document, "executor.engines.omp_threads") is None
    if is_open and max(rollout.tp_list()) == 1:
        engines = replace(engines, omp_threads=cpu_threads(plan))
    return VllmLauncher(
        launcher,
        installed,
        engines,
        rollout.engine,
        max_model_len=rollout.max_model_len,
        gpu_memory_utilization=plan.engine_memory_share,
        colocated=plan.layout.colocated,
        dedicated=dict.fromkeys(plan.layout.dedicated, rollout.gpu_memory_utilization),
        transfer=Transfer.DIRECT if config.weight_sync.mode == "direct" else Transfer.DISK,
        log_folder=logs,
        kv_folder=logs / _KV,
        seed=plan.resolved.experiment.seed if config.sampling.seeded else None,
        secret=plan.secret,
        lendable=plan.resolved.experiment.global_resource_planner.elastic_hybrid_planning_enabled,
        engine_of=partial(engine_of, plan.resolved.experiment),
        attention_dp=rollout.attention_dp,
    )


def empty_kv_folder(plan: RunPlan, folder: RunFolder) -> Path | None:
    """Where engines hand KV over; None where they do not."""
    if not plan.resolved.experiment.kv_transfer:
        return None
    path = folder.logs / _KV
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir(parents=True)
    return path

"""Checks that a Slurm job's engines, container and devices are compatible."""

import asyncio
import os
import shutil
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from executor.system.launchers.base import Node, Program
from executor.system.launchers.containers import uses_container
from libra.config.launchers import abilities_of
from libra.core.errors import UserError
from libra.job.resolved import Resolved
from libra.job.runnable.vllm import Device, Installed, vllm_on_paper
from libra.system.slurm.config import SlurmConfig, for_containers
from libra.usercode.shadowing import ROOT

_CONTAINER_START_TIMEOUT_S: Final = 1800.0
"""The container start timeout, which allows for downloading and unpacking the image."""


def installed_vllm(resolved: Resolved, find_vllm: Callable[..., Installed]) -> Installed:
    """Detect the engines' vLLM installation, or raise UserError.

    If vLLM is in a container that cannot start on this host, return a placeholder without a version.
    """
    config, site = resolved.private["executor"], resolved.private["slurm"]
    python, job_id = config.engines.python, os.environ.get("SLURM_JOB_ID")
    if not (abilities_of(config.launcher).needs_allocation and uses_container(site)):
        return find_vllm(python)
    pyxis = for_containers(site.options)
    if not job_id and (pyxis or not shutil.which(site.container[0])):
        return vllm_on_paper(resolved)
    if pyxis:
        srun = ["srun", "--quiet", f"--jobid={job_id}", "--nodes=1", "--ntasks=1", "--overlap", "--mpi=none"]
        return find_vllm(python, *srun, *pyxis, timeout_s=_CONTAINER_START_TIMEOUT_S)
    if not shutil.which(site.container[0]):
        raise UserError(
            f"there is no program {site.container[0]} in this job; load its module in slurm.prologue, or give "
            "its whole path",
            key="slurm.container",
        )
    return find_vllm(python, *site.container, timeout_s=_CONTAINER_START_TIMEOUT_S)


def device_mismatch(resolved: Resolved, installed: Installed | None) -> str:
    """Return a message if the job is configured for GPUs but vLLM is a CPU build, or else ""."""
    hardware = resolved.experiment.hardware_config
    if installed is None or installed.device is not Device.CPU or hardware == "CPU":
        return ""
    name = hardware if isinstance(hardware, str) else "a GPU"
    return (
        f"{name}, but executor.engines.python has {installed.package} {installed.version}, so the job would get no "
        "GPUs and train on CPUs; name a Python with vLLM for GPUs, or set hardware_config: CPU"
    )


async def check_mounts(site: SlurmConfig, nodes: Sequence[Node], paths: Sequence[str]) -> None:
    """Raise UserError unless the job's container starts on every node and can read Libra's code and `paths`."""
    libra = ROOT / "libra"
    with tempfile.TemporaryDirectory() as logs:
        looks = (_container_access_error(node, [str(libra), *paths], Path(logs, node.name)) for node in nodes)
        problems = await asyncio.gather(*looks, return_exceptions=True)
    for node, problem in zip(nodes, problems, strict=True):
        if isinstance(problem, BaseException):
            raise problem
        if problem:
            key, flag = ("container", "--bind") if site.container else ("options", "--container-mounts")
            raise UserError(
                f"the container cannot be used on {node.name} ({problem}); it needs executor.trainer_python, "
                f"and {flag} for Libra's checkout, the model and the run's folder, under the same paths",
                key=f"slurm.{key}",
            )


async def _container_access_error(node: Node, paths: Sequence[str], log: Path) -> str:
    """List `paths` inside the node's container, and return the error message, or "" on success."""
    step = await node.start(Program("container check", ["ls", "-dL", *paths], log))
    try:
        status = await asyncio.wait_for(step.wait(), _CONTAINER_START_TIMEOUT_S)
    except TimeoutError:
        return f"it did not start within {_CONTAINER_START_TIMEOUT_S:g} s"
    finally:
        await step.stop(0.0)
    lines = [line for line in step.log_tail(len(paths) + 20).splitlines() if not line.startswith("/")]
    error_lines = [line for line in lines if not line.startswith("srun:")] or lines
    return "" if not status else error_lines[-1] if error_lines else f"status {status}"

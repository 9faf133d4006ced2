"""Steps of a Slurm job: srun's command line and environment, and a running step as a `Process`.

Every step overlaps the others and gets all that the job has of its node; which GPUs a program uses is the run's own
decision (rule L3), so no step ever waits for another. Facts about signals and statuses are those of Slurm 22.05.
"""

import asyncio
import contextlib
import json
import os
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, Final

from executor.system.launchers import guard
from executor.system.launchers.allocation import AllocatedNode
from executor.system.launchers.local import ManagedProcess
from libra.core.errors import UserError
from libra.system.slurm.commands import ask

KEPT: Final = (
    *("PATH", "HOME", "USER", "LOGNAME", "LANG", "LC_*", "TZ", "TMPDIR", "XDG_CACHE_HOME", "LIBRA_*"),
    *(
        "LD_LIBRARY_PATH",
        "LD_PRELOAD",
        "LIBRARY_PATH",
        "CPATH",
        "CC",
        "CXX",
        "PYTHON*",
        "VIRTUAL_ENV",
        "CONDA_*",
    ),
    *("NCCL_*", "GLOO_*", "TP_SOCKET_IFNAME", "UCX_*", "FI_*", "CUDA_*", "CUDNN_*", "CUBLAS_*", "NVTE_*"),
    *(
        "HF_*",
        "VLLM_*",
        "TORCH_*",
        "TORCHINDUCTOR_*",
        "PYTORCH_*",
        "TRITON_*",
        "OMP_*",
        "MKL_*",
        "OPENBLAS_*",
    ),
    *("APPTAINER*", "SINGULARITY*", "ENROOT_*", "MELLANOX_*", "FLASHINFER_*"),
)
"""Variables that steps inherit, beside those of `slurm.keep_env`."""
_FOR_SRUN: Final = ("SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_CLUSTER_NAME", "SLURM_NETWORK")
"""SLURM_NETWORK is the job's `--network`. On Slingshot, steps on different nodes need it to reach each other."""
_NEVER: Final = (
    *("SLURM*", "SRUN_*", "PMI*", "*_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL", "ZE_AFFINITY_MASK"),
    *("RANK", "LOCAL_RANK", "GROUP_RANK", "NODE_RANK", "*WORLD_SIZE", "ROLE_*", "MASTER_*", "TORCHELASTIC_*"),
)
"""They describe the driver's own step: srun would take them for options, and torch for its rank."""
_FOR_CONTAINERS: Final = ("NVIDIA_VISIBLE_DEVICES", "MELLANOX_VISIBLE_DEVICES")
"""Exceptions from these, since enroot's hooks give a container its GPUs and InfiniBand devices by them."""

_IMMEDIATE_S: Final = 60
_KILL_WAIT_S: Final = 10.0
_UNSEEN: Final = 137
"""Status of a program whose end nobody saw: as by SIGKILL."""


def step_environment(environ: Mapping[str, str], keep: Sequence[str]) -> dict[str, str]:
    """What steps get of the driver's environment. keep: `slurm.keep_env`."""
    wanted = (*KEPT, *keep)
    return {
        name: value
        for name, value in environ.items()
        if name in _FOR_SRUN or (_is_among(name, wanted) and not is_withheld(name))
    }


def is_withheld(name: str) -> bool:
    """Whether steps never inherit a variable, even if `slurm.keep_env` names it."""
    return _is_among(name, _NEVER) and name not in (*_FOR_SRUN, *_FOR_CONTAINERS)


def _is_among(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def srun_command(job_id: str, node: AllocatedNode, name: str) -> list[str]:
    """The words before a step's program. Values of variables are never among them: `ps` shows them to everybody."""
    return [
        "srun",
        "--quiet",
        f"--jobid={job_id}",
        f"--job-name={name}",
        f"--nodelist={node.name}",
        "--nodes=1",
        "--ntasks=1",
        "--overlap",
        "--whole",  # and no number of CPUs: Slurm lists threads that --hint=nomultithread forbids to ask for
        # A site's autobind would put the one task, with all its threads, on one core.
        *(["--cpu-bind=none"] if node.binds_cpus else []),
        "--mem=0",
        f"--gres=gpu:{node.num_gpus}" if node.num_gpus else "--gres=none",
        "--mpi=none",
        f"--immediate={_IMMEDIATE_S}",
        "--kill-on-bad-exit=1",
        "--export=ALL",
    ]


async def cancel_steps(job_id: str, prefix: str, node: str = "") -> list[str]:
    """Kill the job's steps whose names begin so, on one node or on all; their ids, none where the job is over."""
    try:
        listed = await asyncio.to_thread(
            ask, ["squeue", "--steps", "--noheader", f"--jobs={job_id}", "--format=%i|%N|%j"]
        )
    except UserError:
        return []
    rows = (line.split("|", 2) for line in listed.splitlines())
    steps = [step for step, on, name in rows if name.startswith(prefix) and node in ("", on)]
    if steps:
        await _scancel(*steps)
    return steps


async def _scancel(*words: str) -> None:
    """Its status says nothing: it fails for a step that has just ended, and after some signals that it delivered."""
    with contextlib.suppress(UserError):
        await asyncio.to_thread(ask, ["scancel", *words], timeout_s=_KILL_WAIT_S)


async def next_record(srun: ManagedProcess) -> dict[str, Any] | None:
    """The next JSON object that the step writes, None at its end. A site's task prolog may write other lines."""
    while line := await srun.read_line():
        with contextlib.suppress(ValueError):
            if isinstance(record := json.loads(line), dict):
                return record
    return None


class SlurmStep:
    """A `Process` on a node: `executor.system.launchers.task` there, srun here."""

    def __init__(self, job_id: str, srun: ManagedProcess) -> None:
        self.name, self.log_path = srun.name, srun.log_path
        self._job_id = job_id
        self._srun = srun
        self._records: dict[str, Any] = {}
        self._why_abandoned = ""
        self._ended = asyncio.create_task(self._follow())

    async def _follow(self) -> int:
        while (record := await next_record(self._srun)) is not None:
            self._records |= record
        return self._records.get("status", await self._srun.wait() or _UNSEEN)

    @property
    def returncode(self) -> int | None:
        """See `Process`."""
        return self._ended.result() if self._ended.done() else None

    async def wait(self) -> int:
        """See `Process`."""
        return await asyncio.shield(self._ended)

    async def stop(self, grace_s: float = 10.0) -> int:
        """See `Process`. SIGTERM goes by scancel, since srun turns it into SIGKILL."""
        try:
            if grace_s and "step" in self._records and not self._ended.done():
                await _scancel("--signal=TERM", f"{self._job_id}.{self._records['step']}")
                await asyncio.wait({self._ended}, timeout=grace_s)
        finally:
            await self._srun.stop(_KILL_WAIT_S)
        return await self.wait()

    def kill(self) -> None:
        """See `Process`."""
        self._srun.terminate()

    def abandon(self, why: str = "") -> None:
        """Its node is gone, for which srun might wait for ever. why: ends `log_tail` from now on."""
        if "status" not in self._records:
            self._why_abandoned = why
        self._srun.kill()

    def kill_on_this_host(self) -> None:
        """End a step on the driver's own node without Slurm, which srun needs for that."""
        if "pid" in self._records and not self._ended.done():
            with contextlib.suppress(OSError):
                os.kill(self._records["pid"], guard.KILL_NOW)

    def log_tail(self, num_lines: int = 20) -> str:
        """See `Process`. What srun adds counts only where the program's own end was not seen."""
        lines = self._srun.log_tail(num_lines + 10).splitlines()
        if "status" in self._records:
            lines = [line for line in lines if not line.startswith(("srun:", "slurmstepd"))]
        elif self._why_abandoned:
            lines.append(self._why_abandoned)
        return "\n".join(lines[-num_lines:])

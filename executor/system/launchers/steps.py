"""Slurm job steps: srun's command line and environment, and a `Process` handle for a running step.

Each step gets all of the job's resources on its node (`--overlap`), so no step waits for another. Libra, not
Slurm, assigns GPUs to programs. The handling of signals and exit statuses follows Slurm 22.05.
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
"""The environment variables that steps inherit, in addition to `slurm.keep_env`."""
_FOR_SRUN: Final = ("SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_CLUSTER_NAME", "SLURM_NETWORK")
"""Slurm variables that are always passed on. SLURM_NETWORK is the job's `--network`, which steps on Slingshot
need to communicate across nodes.
"""
_WITHHELD: Final = (
    *("SLURM*", "SRUN_*", "PMI*", "*_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL", "ZE_AFFINITY_MASK"),
    *("RANK", "LOCAL_RANK", "GROUP_RANK", "NODE_RANK", "*WORLD_SIZE", "ROLE_*", "MASTER_*", "TORCHELASTIC_*"),
)
"""Variables withheld from steps because they describe the driver's own step. srun would read them as options,
and torch as its rank.
"""
_FOR_CONTAINERS: Final = ("NVIDIA_VISIBLE_DEVICES", "MELLANOX_VISIBLE_DEVICES")
"""Exceptions to `_WITHHELD`, which enroot's hooks use to give a container its GPUs and InfiniBand devices."""

_IMMEDIATE_S: Final = 60
_KILL_WAIT_S: Final = 10.0
_KILL_NOW_S: Final = 2.0
_UNOBSERVED_EXIT_STATUS: Final = 137
"""The status reported if a program's exit was not observed, the same as for SIGKILL."""


def step_environment(environ: Mapping[str, str], keep: Sequence[str]) -> dict[str, str]:
    """Return the driver's environment variables that Slurm steps inherit. `keep` is `slurm.keep_env`."""
    wanted = (*KEPT, *keep)
    return {
        name: value
        for name, value in environ.items()
        if name in _FOR_SRUN or (_matches_any(name, wanted) and not is_withheld(name))
    }


def is_withheld(name: str) -> bool:
    """Return whether Slurm steps never inherit a variable, even if `slurm.keep_env` lists it."""
    return _matches_any(name, _WITHHELD) and name not in (*_FOR_SRUN, *_FOR_CONTAINERS)


def _matches_any(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def srun_command(job_id: str, node: AllocatedNode, name: str) -> list[str]:
    """Return the srun arguments that precede a step's program.

    They never include values of environment variables, because `ps` shows arguments to all users.
    """
    return [
        "srun",
        "--quiet",
        f"--jobid={job_id}",
        f"--job-name={name}",
        f"--nodelist={node.name}",
        "--nodes=1",
        "--ntasks=1",
        "--overlap",
        # No CPU count is given, because Slurm's count includes threads that --hint=nomultithread forbids
        # requesting.
        "--whole",
        # A cluster's autobind setting would pin the task and all its threads to one core.
        *(["--cpu-bind=none"] if node.binds_cpus else []),
        "--mem=0",
        f"--gres=gpu:{node.num_gpus}" if node.num_gpus else "--gres=none",
        "--mpi=none",
        f"--immediate={_IMMEDIATE_S}",
        "--kill-on-bad-exit=1",
        "--export=ALL",
    ]


async def cancel_steps(job_id: str, prefix: str, node: str = "") -> list[str]:
    """Kill the job's steps whose names start with `prefix`, on `node` or on all nodes.

    Returns their ids, or an empty list if the job has ended.
    """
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
    """Run scancel and ignore its exit status.

    scancel fails for a step that has just ended, and sometimes after successfully delivering a signal.
    """
    with contextlib.suppress(UserError):
        await asyncio.to_thread(ask, ["scancel", *words], timeout_s=_KILL_WAIT_S)


async def next_record(srun: ManagedProcess) -> dict[str, Any] | None:
    """Read the next JSON object from a step's stdout, or None at EOF.

    Other lines, which a cluster's task prolog may print, are skipped.
    """
    while line := await srun.read_line():
        with contextlib.suppress(ValueError):
            if isinstance(record := json.loads(line), dict):
                return record
    return None


class SlurmStep:
    """A handle to a program that runs as a Slurm step, controlled through a local srun process.

    On the node, `executor.system.launchers.task` runs the program.

    Args:
        ignores_sigterm: Whether `stop` must kill the program at once.
    """

    def __init__(self, job_id: str, srun: ManagedProcess, *, ignores_sigterm: bool = False) -> None:
        self.name, self.log_path = srun.name, srun.log_path
        self._job_id, self._ignores_sigterm = job_id, ignores_sigterm
        self._srun = srun
        self._records: dict[str, Any] = {}
        self._why_abandoned = ""
        self._ended = asyncio.create_task(self._follow())

    async def _follow(self) -> int:
        while (record := await next_record(self._srun)) is not None:
            self._records |= record
        return self._records.get("status", await self._srun.wait() or _UNOBSERVED_EXIT_STATUS)

    @property
    def returncode(self) -> int | None:
        """The exit status, or None while running."""
        return self._ended.result() if self._ended.done() else None

    async def wait(self) -> int:
        """Wait for the step to exit and return its status."""
        return await asyncio.shield(self._ended)

    async def stop(self, grace_s: float = 10.0) -> int:
        """Send SIGTERM, kill the step after `grace_s`, and return its exit status.

        The signal is sent with scancel, because srun turns it into SIGKILL.
        """
        try:
            if grace_s and "step" in self._records and not self._ended.done():
                name = "TERM"
                if self._ignores_sigterm:  # The wrapper kills it, unless the job is too far gone for scancel.
                    name, grace_s = guard.KILL_NOW.name.removeprefix("SIG"), min(grace_s, _KILL_NOW_S)
                await _scancel(f"--signal={name}", f"{self._job_id}.{self._records['step']}")
                await asyncio.wait({self._ended}, timeout=grace_s)
        finally:
            await self._srun.stop(_KILL_WAIT_S)
        return await self.wait()

    def kill(self) -> None:
        """Kill the step without waiting."""
        self._srun.terminate()

    def abandon(self, why: str = "") -> None:
        """Kill the local srun, which might otherwise wait forever for a lost node.

        `why` becomes the last line of `log_tail`.
        """
        if "status" not in self._records:
            self._why_abandoned = why
        self._srun.kill()

    def kill_on_this_host(self) -> None:
        """Kill a step on the driver's own node directly, because srun cannot do so without reaching Slurm."""
        if "pid" in self._records and not self._ended.done():
            with contextlib.suppress(OSError):
                os.kill(self._records["pid"], guard.KILL_NOW)

    def log_tail(self, num_lines: int = 20) -> str:
        """Return the last log lines, omitting Slurm's own messages if the program's exit was observed."""
        lines = self._srun.log_tail(num_lines + 10).splitlines()
        if "status" in self._records:
            lines = [line for line in lines if not line.startswith(("srun:", "slurmstepd"))]
        elif self._why_abandoned:
            lines.append(self._why_abandoned)
        return "\n".join(lines[-num_lines:])

"""Runs every rank and engine on the first GPU, to check the paths over NCCL where there is no second one.

NCCL refuses two ranks of one host on the same GPU. It takes processes with different `NCCL_HOSTID` for different
hosts, and joins them by sockets. They take turns on the GPU, so their times mean nothing.
"""

import uuid
from dataclasses import replace

from executor.system.launchers.base import Program
from executor.system.launchers.local import LocalLauncher, ManagedProcess


class OneGpuLauncher(LocalLauncher):
    """A launcher whose programs are each a host with one GPU. An engine's workers would share an id, so TP is 1."""

    async def start(self, program: Program) -> ManagedProcess:
        """See `Node`."""
        own = {"NCCL_HOSTID": uuid.uuid4().hex, "NCCL_NET": "Socket", "LOCAL_RANK": "0"}
        return await super().start(
            replace(program, env={**program.env, **own}, gpus=(0,) * bool(program.gpus))
        )

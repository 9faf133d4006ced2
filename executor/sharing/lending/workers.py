"""A joiner's processes as the driver sees them (`executor.sharing.hybrid.joiner`)."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple, Protocol

from executor.system.launchers.base import Launcher
from executor.trainer.client import TrainerClient
from executor.trainer.processes import TrainerProcesses
from executor.trainer.spec import TrainerConfig, running_layout
from libra.core.ids import NodeId, ReplicaId


class Slot(NamedTuple):
    """One GPU of a lent replica. part: which of the replica's. gpus: its index on the node; empty on a CPU."""

    node_id: NodeId
    replica_id: ReplicaId
    part: int
    gpus: tuple[int, ...]


class Worker(Protocol):
    """Coroutines raise UserError, also when a rank has died."""

    async def wait_ready(self, timeout_s: float) -> object:
        """Until it can fetch."""
        ...

    async def fetch(self, host: str, port: int, member: int, timeout_s: float) -> int:
        """Until all ranks have the core's snapshot and gradients of zero; the snapshot's version."""
        ...

    async def watch(self) -> None:
        """Never returns; raises when a rank dies or the heartbeat stops."""
        ...

    async def rest(self) -> None:
        """Until it has left the core and freed its GPUs."""
        ...

    async def kill(self) -> None:
        """Until nothing of it is left. Call it once."""
        ...


class LaunchedWorker(TrainerClient):
    """A `Worker` of real processes."""

    def __init__(self, processes: TrainerProcesses, silence_s: float, secret: str) -> None:
        super().__init__(processes.base_url, processes.died, silence_s, secret)
        self.processes = processes
        self.logs = f"{processes.ranks[0].log_path.parent}/trainer_rank*.log"

    async def fetch(self, host: str, port: int, member: int, timeout_s: float) -> int:
        """See `Worker`."""
        address = {"host": host, "port": port, "member": member}
        return int((await self.ask("fetch", address=address, timeout_s=timeout_s))["version"])

    async def rest(self) -> None:
        """See `Worker`."""
        await self.ask("rest")

    async def kill(self) -> None:
        """See `Worker`. A joiner has no state to save."""
        try:
            await self.processes.stop(0.0)
        finally:
            await self.close()


@dataclass(frozen=True)
class WorkerLauncher:
    """logs: the run's; each joiner gets a folder there. silence_s: see `TrainerClient`.

    collective_timeout_s: see `TrainerSpec.timeout_s`. `Joiners` sets a deadline for each command.
    """

    launcher: Launcher
    model_path: Path
    logs: Path
    python: str
    silence_s: float
    secret: str
    collective_timeout_s: float = 1800.0

    async def __call__(self, core: TrainerConfig, slots: Sequence[Slot]) -> LaunchedWorker:
        """Start a rank on each slot, without waiting for it. slots: node by node. Raises UserError."""
        layout = running_layout(core)
        counts = Counter(slot.node_id for slot in slots)
        nodes = {node_id: self.launcher.node(node_id) for node_id in counts}
        processes = await TrainerProcesses.start(
            replace(core, train_dp_size=layout.copy_gpus // layout.model_gpus),
            self.model_path,
            self.logs / f"joiner_{slots[0].replica_id}_{slots[0].part}",
            {node: counts[node_id] for node_id, node in nodes.items()},
            on_gpus=bool(slots[0].gpus),
            python=self.python,
            timeout_s=self.collective_timeout_s,
            secret=self.secret,
            gpus={
                node: tuple(gpu for slot in slots if slot.node_id == node_id for gpu in slot.gpus)
                for node_id, node in nodes.items()
            },
            joiner=True,
        )
        return LaunchedWorker(processes, self.silence_s, self.secret)

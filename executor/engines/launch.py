"""How an engine comes to be: launched on a node, or already there.

Guarantees: a launched engine has a port of its own and a log file per replica; `stop` returns when nothing of it is
left and its port is free again.
"""

import asyncio
import re
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from executor.engines.command import EngineCommand, EngineSpec, Installed, Transfer, engine_command
from executor.system.launchers.base import Launcher, Node, Process, Program
from executor.system.launchers.guard import OWN_TMPDIR
from libra.config._executor.engines import EnginesConfig
from libra.config.schema import EngineConfig
from libra.core._layouts import AttentionDp
from libra.core.errors import UserError
from libra.core.ids import NodeId, ReplicaId

_FIRST_NODE = NodeId(0)
_SEE_ABOVE = "See root cause above"
_CAUSE_LINES = 400


@dataclass(frozen=True, slots=True)
class ReplicaPlan:
    """What a replica is made of. gpus: indices on its node, empty on CPU.

    paused_cache_bytes: the KV cache on each GPU of a colocated replica that pauses instead of sleeping.
    """

    replica_id: ReplicaId
    tp: int
    node_id: NodeId = _FIRST_NODE
    gpus: tuple[int, ...] = ()
    paused_cache_bytes: int | None = None


class RunningEngine(Protocol):
    """An engine that was launched; it need not be healthy yet."""

    @property
    def base_url(self) -> str:
        """Where it listens."""
        ...

    async def wait(self) -> int:
        """Wait until its process ends; the exit status. Never returns for an engine of somebody else."""
        ...

    async def stop(self, grace_s: float) -> None:
        """End it and wait until it is gone. Harmless where it is."""
        ...

    def log_tail(self, num_lines: int) -> str:
        """The last lines that it wrote, under a line that names the file; empty where there are none."""
        ...


class EngineLauncher(Protocol):
    """Launches the engine of a replica, as often as it is started.

    loads_model: the engine that `launch` gives has the model of `model_path`; else it has whatever it has.
    launches_more: also replicas that were not planned when the run began.
    """

    @property
    def loads_model(self) -> bool:
        """See the class."""
        ...

    @property
    def launches_more(self) -> bool:
        """See the class."""
        ...

    async def launch(self, plan: ReplicaPlan, model_path: str) -> RunningEngine:
        """Launch it, without waiting for it to be healthy. Raises UserError."""
        ...


class LaunchedEngine:
    """A process on a node. keeps_draft: see `EngineCommand`."""

    def __init__(self, process: Process, node: Node, port: int, keeps_draft: bool = False) -> None:
        self.keeps_draft = keeps_draft
        self._base_url = f"http://{node.address}:{port}"
        self.process = process
        self._node = node
        self._port = port

    @property
    def base_url(self) -> str:
        """See `RunningEngine`."""
        return self._base_url

    async def wait(self) -> int:
        """See `RunningEngine`."""
        return await self.process.wait()

    async def wait_for_node(self) -> None:
        """Return when the engine's node answers or is lost. A node without a heartbeat always answers."""
        if is_alive := getattr(self._node, "is_alive", None):
            await is_alive()

    async def stop(self, grace_s: float) -> None:
        """See `RunningEngine`."""
        try:
            await self.process.stop(grace_s)
        finally:
            await self._node.give_back(self._port)

    def log_tail(self, num_lines: int) -> str:
        """See `RunningEngine`."""
        tail = self.process.log_tail(num_lines)
        if not tail:
            return ""
        cause = _root_cause(self.process.log_tail(_CAUSE_LINES)) if _SEE_ABOVE in tail else ""
        return f"{cause}last lines of {self.process.log_path}:\n{tail}"


def _root_cause(log: str) -> str:
    """The engine core's error, which the API server's own traceback pushes out of the last lines."""
    errors = re.findall(r"(?:^| )([\w.]+(?:Error|Exception): .*)", log, re.MULTILINE)
    return next((f"{error.rstrip('. ')}; " for error in reversed(errors) if _SEE_ABOVE not in error), "")


class VllmLauncher:
    """Launches vLLM engines on the nodes of a `Launcher`."""

    loads_model = True
    launches_more = True

    def __init__(
        self,
        launcher: Launcher,
        installed: Installed,
        config: EnginesConfig,
        engine: EngineConfig,
        *,
        max_model_len: int,
        gpu_memory_utilization: float,
        transfer: Transfer,
        log_folder: Path,
        seed: int | None = 0,
        kv_folder: Path | None = None,
        colocated: bool = False,
        secret: str = "",
        lendable: bool = False,
        dedicated: Mapping[ReplicaId, float] | None = None,
        engine_of: Callable[[int], EngineConfig] | None = None,
        attention_dp: AttentionDp = (),
    ) -> None:
        """dedicated: the memory share of each replica of a colocated run that has its GPUs to itself.

        seed: None gives every launch a random one, so that engines differ on requests without a seed.
        engine_of: the settings of each TP size, in place of `engine`.
        attention_dp: the sizes of replicas that have data-parallel attention, each with its ranks.
        """
        self._ranks = dict(attention_dp)
        self._dedicated = dedicated or {}
        self._installed = installed
        self._config = config
        self._engine_of = engine_of or (lambda tp: engine)
        self._max_model_len = max_model_len
        self._gpu_memory_utilization = gpu_memory_utilization
        self._transfer = transfer
        self._log_folder = log_folder
        self._seed = seed
        self._kv_folder = kv_folder
        self._colocated = colocated
        self._secret = secret
        self._lendable = lendable
        self._launcher = launcher
        self._free_memory: Callable[[], Awaitable[None]] | None = None

    def free_memory_first(self, free_memory: Callable[[], Awaitable[None]]) -> None:
        """From now on, await `free_memory` before launching an engine on the trainer's GPUs."""
        self._free_memory = free_memory

    def set_memory_share(self, share: float) -> None:
        """Give this share of each GPU to the engines that are launched from now on, except the dedicated ones."""
        self._gpu_memory_utilization = share

    def command(self, plan: ReplicaPlan, model_path: str, host: str, port: int) -> EngineCommand:
        """Return what starts this replica's engine."""
        spec = EngineSpec(
            model_path=model_path,
            tp=plan.tp,
            port=port,
            max_model_len=self._max_model_len,
            gpu_memory_utilization=self._dedicated.get(plan.replica_id, self._gpu_memory_utilization),
            transfer=self._transfer,
            seed=secrets.randbits(31) if self._seed is None else self._seed,
            kv_folder=str(self._kv_folder or ""),
            colocated=self._colocated and plan.replica_id not in self._dedicated,
            secret=self._secret,
            lendable=self._lendable,
            dp=self._ranks.get(plan.tp, 1),
        )
        cache_bytes = self._config.kv_cache_memory_bytes or plan.paused_cache_bytes
        config = replace(self._config, host=host, kv_cache_memory_bytes=cache_bytes)
        return engine_command(self._installed, config, self._engine_of(plan.tp), spec)

    async def launch(self, plan: ReplicaPlan, model_path: str) -> LaunchedEngine:
        """See `EngineLauncher`."""
        if self._free_memory is not None and plan.replica_id not in self._dedicated:
            await self._free_memory()
        node = self._launcher.node(plan.node_id)
        port = await node.take_port()
        command = self.command(plan, model_path, node.address, port)
        log_path = self._log_folder / f"replica_{plan.replica_id}.log"
        env = {**command.env, OWN_TMPDIR: "1"}  # vLLM leaves its rendezvous files and sockets behind.
        try:
            process = await node.start(
                Program(f"replica {plan.replica_id}", command.argv, log_path, env, plan.gpus)
            )
        except BaseException:
            await node.give_back(port)
            raise
        return LaunchedEngine(process, node, port, command.keeps_draft)


class StaticEngine:
    """An engine that somebody else started and will stop."""

    def __init__(self, base_url: str) -> None:
        self._base_url = base_url

    @property
    def base_url(self) -> str:
        """See `RunningEngine`."""
        return self._base_url

    async def wait(self) -> int:
        """See `RunningEngine`."""
        await asyncio.Event().wait()
        return 0

    async def stop(self, grace_s: float) -> None:
        """Nothing: it is not ours."""

    def log_tail(self, num_lines: int) -> str:
        """Nothing: its log is elsewhere."""
        return ""


class StaticLauncher:
    """Gives replica i the i-th of the addresses."""

    loads_model = False
    launches_more = False

    def __init__(self, endpoints: Sequence[str], num_replicas: int) -> None:
        if len(endpoints) != num_replicas:
            raise UserError(
                f"{len(endpoints)} addresses for {num_replicas} replicas of heterogeneous_rollout.instances; "
                "give one each",
                key="executor.engines.endpoints",
            )
        self._endpoints = tuple(endpoints)

    async def launch(self, plan: ReplicaPlan, model_path: str) -> StaticEngine:
        """See `EngineLauncher`."""
        return StaticEngine(self._endpoints[plan.replica_id])

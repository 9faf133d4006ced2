"""The `Launcher` of a Slurm allocation: every program is a step, and every node has an agent.

A node is lost when its agent ends or stays silent, which is known long before Slurm says so (SlurmdTimeout is 300 s
by default). Its programs end then, and a node that had none takes its place in the plan: policies see replicas
that die and come back where they were, as in the simulator.
"""

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from executor.clock import unless_silent
from executor.launchers.allocation import AllocatedNode, Allocation
from executor.launchers.base import NodeLost, Program, import_path
from executor.launchers.local import ManagedProcess
from executor.launchers.steps import SlurmStep, cancel_steps, next_record, srun_command, step_environment
from libra.core.ids import NodeId
from libra.errors import UserError
from libra.slurm.config import SlurmConfig

_BEAT_S: Final = 2.0
_FIRST_ANSWER_S: Final = 180.0
"""A site's prolog and a cold file system come before it."""
_END_S: Final = 5.0


@dataclass(frozen=True)
class StepSettings:
    """prefix: of the names of this run's steps. ports: `executor.engines.ports`. logs: folder for what agents say.
    silence_s: after which a node is lost. report: hears of that, in one line."""

    site: SlurmConfig
    prefix: str
    ports: str
    logs: Path
    silence_s: float
    report: Callable[[str], None]


class SlurmNode:
    """A `Node`, between `open` and `close`. why_lost: empty while it is not."""

    def __init__(self, job_id: str, share: AllocatedNode, settings: StepSettings) -> None:
        self.name, self.address = share.name, share.address
        self.why_lost = ""
        self._job_id, self._share, self._settings = job_id, share, settings
        self._env = step_environment(os.environ, settings.site.keep_env) | {"PYTHONPATH": import_path()}
        self._steps: list[SlurmStep] = []
        self._agent: ManagedProcess | None = None
        self._beating: asyncio.Task[None] | None = None
        self._asking = asyncio.Lock()
        self._num_unanswered = 0

    async def open(self, batch_node: str) -> None:
        """Start its agent, which watches that node. Raises NodeLost."""
        argv = ["executor.launchers.agent", self.address, self._settings.ports, batch_node]
        log_path = self._settings.logs / f"agent_{self.name}.log"
        self._agent = await self._srun(f"agent {self.name}", argv, {}, log_path)
        # Slurm's own address is often on a slow management network, so NCCL follows only one that the user gave.
        with_nccl = bool(self._settings.site.addresses)
        self._env |= await self._ask("network_env", with_nccl, silence_s=_FIRST_ANSWER_S)
        self._beating = asyncio.create_task(self._beat())

    async def start(self, program: Program) -> SlurmStep:
        """See `Node`."""
        await self._ask("ping")  # srun takes ten seconds and more to find out that a node is dead
        argv = [
            "executor.launchers.task",
            json.dumps(program.gpus),
            *self._settings.site.container,
            *program.argv,
        ]
        step = SlurmStep(self._job_id, await self._srun(program.name, argv, program.env, program.log_path))
        self._steps = [*(each for each in self._steps if each.returncode is None), step]
        return step

    async def take_port(self) -> int:
        """See `Node`."""
        return await self._ask("take_port")

    async def give_back(self, port: int) -> None:
        """See `Node`."""
        with contextlib.suppress(NodeLost):
            await self._ask("give_back", port)

    async def any_port(self) -> int:
        """See `Node`."""
        return await self._ask("any_port")

    async def look(self, paths: Sequence[str]) -> dict[str, Any]:
        """See `Node`."""
        return await self._ask("look", paths, silence_s=_FIRST_ANSWER_S)

    async def is_alive(self) -> bool:
        """Whether it answers now."""
        with contextlib.suppress(NodeLost):
            await self._ask("ping")
        return not self.why_lost

    async def close(self) -> None:
        """End what still runs there."""
        if self._beating is not None:
            self._beating.cancel()
        await asyncio.gather(*(step.stop(0.0) for step in self._steps))
        if self._agent is not None:
            self._agent.write_line(json.dumps(["close"]))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._agent.wait(), _END_S)
            await self._agent.stop(_END_S)

    async def _srun(
        self, name: str, argv: list[str], env: Mapping[str, str], log_path: Path
    ) -> ManagedProcess:
        srun = srun_command(self._job_id, self._share, self._settings.prefix + name.replace(" ", "-"))
        command = [*srun, sys.executable, "-P", "-m", *argv]
        return await ManagedProcess.start(name, command, env, log_path, inherited=self._env, talks=True)

    async def _beat(self) -> None:
        while await self.is_alive():
            await asyncio.sleep(_BEAT_S)
        await cancel_steps(self._job_id, self._settings.prefix, self.name)  # it may only have been silent

    async def _ask(self, *call: object, silence_s: float = 0.0) -> Any:
        silence_s = silence_s or self._settings.silence_s
        async with self._asking:
            if self.why_lost:
                raise NodeLost(self.why_lost)
            try:
                answer = await unless_silent(self._exchange(call), silence_s)
            except TimeoutError:
                raise self._lose(f"no heartbeat for {silence_s:g} s") from None
        if "error" in answer:
            raise UserError(f"node {self.name}: {answer['error']}")
        return answer["result"]

    async def _exchange(self, call: Sequence[object]) -> dict[str, Any]:
        assert self._agent is not None
        self._agent.write_line(json.dumps(call))
        self._num_unanswered += 1
        while (answer := await next_record(self._agent)) is not None:
            self._num_unanswered -= 1
            if not self._num_unanswered:  # those before were for callers that were cancelled
                return answer
        raise self._lose(self._agent.log_tail(1) or "its agent ended")

    def _lose(self, why: str) -> NodeLost:
        assert self._agent is not None
        self.why_lost = f"node {self.name} is lost: {why}"
        if self._beating is not None:  # before, it is an error of the start
            self._settings.report(self.why_lost)
        self._agent.kill()
        for step in self._steps:
            step.abandon()
        return NodeLost(self.why_lost)


class SlurmLauncher:
    """See `Launcher`. used: nodes of the plan that have programs from the start."""

    def __init__(self, nodes: Sequence[SlurmNode], used: Iterable[NodeId]) -> None:
        self._all = nodes
        self._standing_for = dict(zip(sorted(used), nodes, strict=False))

    @property
    def nodes(self) -> list[SlurmNode]:
        """See `Launcher`."""
        return [node for node in self._all if not node.why_lost]

    def node(self, node_id: NodeId) -> SlurmNode:
        """See `Launcher`."""
        known = self._standing_for.get(node_id)
        if known is None or known.why_lost:
            spares = [node for node in self.nodes if node not in self._standing_for.values()]
            if not spares:
                lost = ", ".join(node.name for node in self._all if node.why_lost)
                raise NodeLost(f"the allocation has no spare node to take the place of {lost}")
            known = self._standing_for[node_id] = spares[0]
        return known

    async def roll_call(self) -> None:
        """See `Launcher`."""
        await asyncio.gather(*(node.is_alive() for node in self._all))


@contextlib.asynccontextmanager
async def slurm_launcher(
    allocation: Allocation, used: Iterable[NodeId], settings: StepSettings
) -> AsyncIterator[SlurmLauncher]:
    """No step with the run's prefix is left afterwards, nor, at the start, one of a dead driver. Raises UserError."""
    job_id = allocation.job.job_id
    batch_node = allocation.job.batch_host if allocation.job.is_batch else ""
    if left := await cancel_steps(job_id, settings.prefix):
        settings.report(f"cancelled steps that a dead driver of this run had left: {', '.join(left)}")
    nodes = [SlurmNode(job_id, share, settings) for share in allocation.nodes]
    try:
        for error in await asyncio.gather(*(node.open(batch_node) for node in nodes), return_exceptions=True):
            if isinstance(error, NodeLost):
                raise UserError(
                    f"{error}; {sys.executable} must run on every node, or name this one in slurm.exclude"
                )
            if error is not None:
                raise error
        yield SlurmLauncher(nodes, used)
    finally:
        await asyncio.gather(*(node.close() for node in nodes))
        await cancel_steps(job_id, settings.prefix)

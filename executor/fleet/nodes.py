"""Per-pipeline wrappers of the pool's nodes that map GPUs and ports, and check that GPUs are free."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from typing import Any, Final

from executor.fleet.plan import FleetPlan, PipelinePlan
from executor.startup.launching import open_launcher
from executor.system.launchers.allocation import Allocation
from executor.system.launchers.base import Launcher, Node, NodeLost, Process, Program
from libra.core.errors import UserError
from libra.core.ids import NodeId
from libra.fleet.pipeline import GpuSet, gpu_ids

_POLL_S: Final = 0.1


class PipelineNode:
    """A `Node` wrapper that maps a pipeline's GPU indices to the node's actual GPUs.

    Attributes:
        gpus: The actual index of each of the pipeline's GPUs, from `PipelinePlan.node_gpus`.
    """

    def __init__(self, node: Node, started: list[Process]) -> None:
        self.name, self.address = node.name, node.address
        self.gpus: tuple[int, ...] = ()
        self._node, self._started = node, started

    async def start(self, program: Program) -> Process:
        """Start a program on the node, mapping its GPU indices to the actual GPUs."""
        process = await self._node.start(replace(program, gpus=tuple(self.gpus[i] for i in program.gpus)))
        self._started[:] = [*(each for each in self._started if each.returncode is None), process]
        return process

    async def run_helper(self, program: Program) -> int:
        """Run a helper program on the node, outside any container, and return its exit status."""
        return await self._node.run_helper(program)

    async def take_port(self) -> int:
        """Reserve one of the pipeline's engine ports."""
        return await self._node.take_port()

    async def give_back(self, port: int) -> None:
        """Release a port reserved by `take_port`."""
        await self._node.give_back(port)

    async def any_port(self) -> int:
        """Return a free port chosen by the kernel."""
        return await self._node.any_port()

    async def is_alive(self) -> bool:
        """Return whether the node responds. A node type without a liveness check always counts as alive."""
        is_alive = getattr(self._node, "is_alive", None)
        return is_alive is None or await is_alive()

    async def look(self, paths: Sequence[str]) -> dict[str, Any]:
        """Return the node's memory and GPU status, and which of `paths` it cannot read."""
        return await self._node.look(paths)


class PipelineLauncher:
    """A `Launcher` that starts one pipeline's processes on the shared nodes, using that pipeline's ports.

    Args:
        common: The launcher that maps node IDs to machines for all pipelines.
    """

    def __init__(self, fleet: FleetPlan, plan: PipelinePlan, own: Launcher, common: Launcher) -> None:
        self._fleet, self._plan, self._own, self._common = fleet, plan, own, common
        self.preempted = own.preempted
        self._started: list[Process] = []
        self._by_name = {node.name: PipelineNode(node, self._started) for node in own.nodes}

    @property
    def nodes(self) -> list[PipelineNode]:
        """All nodes that are alive, including spares."""
        return [self._by_name[node.name] for node in self._own.nodes]

    def node(self, node_id: NodeId) -> PipelineNode:
        """Return the machine currently assigned to `node_id`, raising NodeLost if there is none."""
        node = self._by_name[self._common.node(node_id).name]
        if node not in self.nodes:
            raise NodeLost(f"node {node.name} is lost")
        node.gpus = self._plan.node_gpus[node_id]
        return node

    async def roll_call(self) -> None:
        """Ping every node, so that `nodes` excludes any that has just failed."""
        await asyncio.gather(self._own.roll_call(), self._common.roll_call())

    def kill_all(self) -> None:
        """Send SIGKILL to all of the pipeline's processes."""
        for process in self._started:
            process.kill()

    async def wait_free(self, gpus: GpuSet, limit_s: float) -> None:
        """Wait until nvidia-smi shows enough free memory on `gpus` for whichever program uses them next.

        `gpus` uses the pool's GPU indices, not the pipeline's. A CPU-only run has no memory to check, so it
        returns at once and trusts the previous program's reply or exit.

        Raises:
            UserError: If a GPU is still in use after `limit_s`.
        """
        deadline_s = time.monotonic() + limit_s
        while problem := await self._in_use(gpus):
            if time.monotonic() >= deadline_s:
                raise UserError(f"{problem} {limit_s:g} s after its release; stop what runs there")
            await asyncio.sleep(_POLL_S)

    async def _in_use(self, gpus: GpuSet) -> str:
        budget, per_node = self._fleet.budget, self._fleet.cluster.gpus_per_node
        if budget is None:
            return ""
        nodes = sorted({NodeId(gpu // per_node) for gpu in gpu_ids(gpus)})
        facts = dict(zip(nodes, await asyncio.gather(*(self.node(i).look(()) for i in nodes)), strict=True))
        for gpu in gpu_ids(gpus):
            node_id, index = NodeId(gpu // per_node), gpu % per_node
            if len(found := facts[node_id]["gpus"] or ()) <= index:
                return f"nvidia-smi does not show GPU {gpu}"
            total_gib, used_gib = found[index]["total_gib"], found[index]["used_gib"]
            if used_gib > (allowed_gib := total_gib - budget.needed_gib(gpu, total_gib)):
                return (
                    f"GPU {gpu} has {used_gib:.1f} GiB in use, where its next owner allows {allowed_gib:.1f},"
                )
        return ""


@contextlib.asynccontextmanager
async def open_launchers(
    plan: FleetPlan, allocation: Allocation | None, owner: str, report: Callable[[str], None]
) -> AsyncIterator[dict[str, PipelineLauncher]]:
    """Yield a process launcher for each pipeline, by name, or raise UserError.

    Args:
        owner: An ID that distinguishes this run's Slurm steps from others in the job.
    """
    async with contextlib.AsyncExitStack() as stack:
        launchers = {
            name: await stack.enter_async_context(open_launcher(own, allocation, f"{owner}/{name}", report))
            for name, own in plan.pipelines.items()
        }
        common = next(iter(launchers.values()))
        for node_id in plan.used_nodes:
            common.node(node_id)  # Assign the node now, so that it is not used as a spare.
        yield {
            name: PipelineLauncher(plan, plan.pipelines[name], own, common) for name, own in launchers.items()
        }

"""Preflight checks for pipelines that share a GPU pool, including their total host memory and disk use."""

from collections.abc import Mapping
from pathlib import Path

from executor.fleet.nodes import PipelineLauncher
from executor.fleet.plan import PIPELINES, FleetPlan, of_pipeline
from executor.startup.checks.memory import Verdict, host_parts_gib, slurm_node_gib
from executor.startup.checks.preflight import check_nodes, disk_needed_gib, free_disk_gib
from libra.core.errors import UserError
from libra.core.ids import NodeId


def check_shared_disk(plan: FleetPlan, root: Path) -> Verdict:
    """Check that the disk can fit all pipelines' checkpoints and weights, or raise UserError."""
    free_gib = free_disk_gib(root)
    parts = {name: disk_needed_gib(own, root / PIPELINES / name) for name, own in plan.pipelines.items()}
    found = f"{free_gib:,.1f} GiB are free, and checkpoints and weights take about {_summed(parts)}"
    if sum(parts.values()) > free_gib:
        raise UserError(f"{root}: {found}; give another --out, or lower executor.checkpoint.keep")
    return Verdict("disk", "ok", found)


def check_hosts(plan: FleetPlan, available: Mapping[NodeId, tuple[str, float]]) -> Verdict:
    """Check that each node has enough host memory for its pipelines, or raise UserError.

    Args:
        available: Each node's name and memory in GiB.
    """
    needed = {node_id: _host_gib(plan, node_id) for node_id in available}
    for node_id, (name, available_gib) in available.items():
        if sum(needed[node_id].values()) > available_gib:
            raise UserError(
                f"{name} has {available_gib:.1f} GiB of host memory, and its pipelines need about "
                f"{_summed(needed[node_id])}; put fewer pipelines on it, or spread their trainers over more nodes"
            )
    fullest = max(needed.values(), key=lambda parts: sum(parts.values()))
    return Verdict("host memory", "ok", f"the fullest node needs about {_summed(fullest)}")


def check_hosts_before_allocation(plan: FleetPlan) -> Verdict:
    """Check before a Slurm job starts that its nodes will have enough host memory, or raise UserError.

    The check is skipped if the nodes' memory is unknown.
    """
    name, available_gib = slurm_node_gib(plan.first)
    if not available_gib:
        return Verdict("host memory", "skipped", "the nodes' memory is unknown here")
    return check_hosts(plan, dict.fromkeys(_used_nodes(plan), (name, available_gib)))


async def check_pool(plan: FleetPlan, launchers: Mapping[str, PipelineLauncher], root: Path) -> list[Verdict]:
    """Check files, ports, GPUs and host memory on the allocated nodes, raising UserError on a problem."""
    verdicts: list[Verdict] = []
    for name, launcher in launchers.items():
        with of_pipeline(name):
            own = await check_nodes(plan.pipelines[name], launcher, root)
        verdicts += [each for each in own if each not in verdicts and each.subject != "host memory"]
    launcher = next(iter(launchers.values()))
    nodes = {node_id: launcher.node(node_id) for node_id in _used_nodes(plan)}
    available = {i: (node.name, (await node.look(()))["memory_gib"]) for i, node in nodes.items()}
    return [*verdicts, check_hosts(plan, available)]


def _used_nodes(plan: FleetPlan) -> list[NodeId]:
    return sorted({node_id for own in plan.pipelines.values() for node_id in own.layout.used_nodes})


def _host_gib(plan: FleetPlan, node_id: NodeId) -> dict[str, float]:
    return {
        name: sum(host_parts_gib(own, node_id).values())
        for name, own in plan.pipelines.items()
        if node_id in own.layout.used_nodes
    }


def _summed(parts_gib: Mapping[str, float]) -> str:
    listed = ", ".join(f"{name} {gib:,.1f}" for name, gib in parts_gib.items())
    return f"{sum(parts_gib.values()):,.1f} GiB ({listed})"

"""Discovers the current Slurm allocation's nodes, with their addresses and GPU counts."""

import os
import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass, replace

from executor.system.launchers.network import address_towards, is_loopback
from libra.core.errors import UserError
from libra.system.slurm.commands import ask
from libra.system.slurm.jobs import Job, find_job


@dataclass(frozen=True, slots=True)
class AllocatedNode:
    """A node of a Slurm allocation, with its IPv4 address and the job's GPU count there.

    Attributes:
        binds_cpus: Whether Slurm has a task plugin that can bind tasks to CPUs.
    """

    name: str
    address: str
    num_gpus: int
    binds_cpus: bool = False


@dataclass(frozen=True, slots=True)
class Allocation:
    """A running Slurm job and its nodes.

    Attributes:
        nodes: The nodes, ordered so that the batch node, which runs the driver and tools, gets work last.
            Losing that node ends the job. Because the trainer takes the last nodes, the two critical
            components share a node.
    """

    job: Job
    nodes: tuple[AllocatedNode, ...]

    @property
    def num_gpus(self) -> int:
        """The total number of GPUs that the job is charged for."""
        return sum(node.num_gpus for node in self.nodes)

    def require(self, num_nodes: int, gpus_per_node: int) -> None:
        """Raise UserError if the allocation has too few nodes or GPUs per node."""
        if len(self.nodes) < num_nodes:
            raise UserError(
                f"{num_nodes}, and job {self.job.job_id} has {len(self.nodes)}; ask for --nodes={num_nodes}, "
                "or configure fewer",
                key="cluster.num_nodes",
            )
        for node in self.nodes:
            if node.num_gpus < gpus_per_node:
                raise UserError(
                    f"{gpus_per_node}, and job {self.job.job_id} has {node.num_gpus} on {node.name}; ask for "
                    f"--gres=gpu:{gpus_per_node}, or configure fewer",
                    key="cluster.gpus_per_node",
                )


def current_allocation(addresses: Mapping[str, str]) -> Allocation | None:
    """Return the Slurm allocation that this process runs in, or None outside Slurm.

    `addresses` overrides node addresses by name (see `SlurmConfig`). Raises UserError if the job is no longer
    running.
    """
    job_id = os.environ.get("SLURM_JOB_ID")
    if not job_id:
        return None
    job = find_job(job_id)
    if job is None or job.state != "RUNNING":
        raise UserError(
            f"SLURM_JOB_ID: job {job_id} is {job.state if job else 'unknown to Slurm'}, so it has no nodes; "
            "get a new allocation (salloc), or use `python -m executor submit`"
        )
    binds_cpus = _binds_cpus(ask(["scontrol", "show", "config"]))
    nodes = [
        AllocatedNode(name, _resolved(name, addresses.get(name, address)), share.num_gpus, binds_cpus)
        for share in job.shares
        for name, address in re.findall(
            r"NodeName=(\S+).*? NodeAddr=(\S+)", ask(["scontrol", "--oneliner", "show", "node", share.nodes])
        )
    ]
    # Debian maps a host's own name to 127.0.1.1. Replace that with the address that routes to its peers.
    own = address_towards(node.address for node in nodes if not is_loopback(node.address))
    local = [node for node in nodes if is_loopback(node.address)]
    if own and len(local) == 1 and local[0].name not in addresses:
        nodes[nodes.index(local[0])] = replace(local[0], address=own)
    hidden = [node for node in nodes if is_loopback(node.address)]
    if 0 < len(hidden) < len(nodes):
        raise UserError(
            f"{hidden[0].name} resolves to {hidden[0].address}, where other nodes cannot reach it; give its "
            "address here",
            key="slurm.addresses",
        )
    return Allocation(job, tuple(sorted(nodes, key=lambda node: node.name == job.batch_host)))


def _binds_cpus(config: str) -> bool:
    """Return whether the output of `scontrol show config` lists a plugin that can bind CPUs.

    Without one, `srun --cpu-bind` only prints a warning.
    """
    return re.search(r"^TaskPlugin\s*=.*\b(affinity|cgroup)\b", config, re.MULTILINE) is not None


def _resolved(name: str, address: str) -> str:
    try:
        return socket.gethostbyname(address)
    except (OSError, UnicodeError):
        raise UserError(
            f"{address!r} of {name} does not resolve to an IPv4 address; give one here", key="slurm.addresses"
        ) from None

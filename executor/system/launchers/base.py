"""The `Launcher` interface for starting a run's processes, on this machine or in a Slurm allocation.

Both `local` and `slurm` follow these rules (`tests/support/launcher_contract.py`):

- L1. The exit status is the program's own, or 128 + N for signal N. An unobserved exit never has status 0.
- L2. No descendant process remains after `wait` or `stop` returns, or after the driver dies.
- L3. A program sees only the GPUs that the run assigns to it. The run numbers its GPUs on each node from 0,
  regardless of their device numbers.
- L4. A reserved port is free on its node, and no run gets it again until it is released.
"""

import asyncio
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from libra.core.errors import UserError
from libra.core.ids import NodeId


class NodeLost(UserError):
    """Raised if a node of the allocation has failed."""


@dataclass(frozen=True, slots=True)
class Program:
    """The specification of a process to launch.

    Attributes:
        name: A label for messages, such as `replica 2`.
        log_path: The file to which output is appended.
        env: Additions to the inherited environment.
        gpus: The GPUs that the process sees, as indices among the run's GPUs on the node. Empty on CPU.
        outlives_notice: Whether the process must survive Slurm's preemption signal, because it has unsaved state. As
            a Slurm step, it then ignores SIGTERM, and stopping it kills it.
    """

    name: str
    argv: Sequence[str]
    log_path: Path
    env: Mapping[str, str] = field(default_factory=dict)
    gpus: tuple[int, ...] = ()
    outlives_notice: bool = False


class Process(Protocol):
    """A handle to a launched process and all its descendants."""

    name: str
    log_path: Path

    @property
    def returncode(self) -> int | None:
        """The exit status (128 + N for signal N), or None while running."""
        ...

    async def wait(self) -> int:
        """Wait for the process to exit and return its status."""
        ...

    async def stop(self, grace_s: float = 10.0) -> int:
        """Send SIGTERM, then SIGKILL after `grace_s`, and return the exit status. Safe to call after exit."""
        ...

    def kill(self) -> None:
        """Send SIGKILL without waiting."""
        ...

    def log_tail(self, num_lines: int = 20) -> str:
        """Return the last lines of the process's output."""
        ...


class Node(Protocol):
    """A machine on which the run can start processes. Its async methods raise UserError on failure.

    Attributes:
        address: The address on which its servers listen and are reached.
    """

    name: str
    address: str

    async def start(self, program: Program) -> Process:
        """Start a program without waiting for it to become ready."""
        ...

    async def run_helper(self, program: Program) -> int:
        """Run a program on the node, outside any container, and return its exit status.

        Cancelling this call does not stop the program. The program must exit by itself when the driver does,
        and gets a few seconds to clean up.
        """
        ...

    async def take_port(self) -> int:
        """Reserve a free port from `executor.engines.ports` until `give_back` is called."""
        ...

    async def give_back(self, port: int) -> None:
        """Release a reserved port after its server has exited. This never fails."""
        ...

    async def any_port(self) -> int:
        """Reserve a kernel-chosen free port for a server that will listen within a minute."""
        ...

    async def look(self, paths: Sequence[str]) -> dict[str, Any]:
        """Inspect the node's network, memory and GPUs, and whether `paths` are readable (see `Agent.look`)."""
        ...


class Launcher(Protocol):
    """Provides the nodes on which a run starts its processes.

    Attributes:
        preempted: Set when the cluster announces that it will take the nodes away.
    """

    preempted: asyncio.Event

    @property
    def nodes(self) -> Sequence[Node]:
        """All live nodes, including spares."""
        ...

    def node(self, node_id: NodeId) -> Node:
        """Return the machine assigned to a logical node id, raising NodeLost if none is left for it."""
        ...

    async def roll_call(self) -> None:
        """Ping every node, so that `nodes` excludes any that have just failed."""
        ...


def thread_variables(count: int) -> dict[str, str]:
    """Return environment variables that give a CPU process `count` OpenMP threads.

    The threads wait passively by default, because spinning is very slow on busy cores.
    """
    waits = {"OMP_WAIT_POLICY": os.environ.get("OMP_WAIT_POLICY", "PASSIVE")} if count > 1 else {}
    return {"OMP_NUM_THREADS": str(count), **waits}


def last_words(process: Process) -> str:
    """Describe an exited process in one line, with its name, exit status and last log line."""
    lines = [line.strip() for line in process.log_tail().splitlines() if line.strip()]
    # Skip torch's warning about an open process group, which follows a rank's traceback.
    lines = [line for line in lines if "destroy_process_group() was not called" not in line] or lines
    last_line = lines[-1] if lines else "it said nothing"
    return f"{process.name} ended with status {process.returncode}: {last_line} (log: {process.log_path})"

"""The `Launcher` port: where the programs of a run come up. `local` is this machine, `slurm` an allocation.

Rules that both keep (`tests/support/launcher_contract.py`):

L1. A program's status is its own, 128 + N for signal N. One whose end nobody saw never has status 0.
L2. When `wait` or `stop` returns, nothing that the program started is left; nor when the driver dies.
L3. A program sees the GPUs that it was given, and no others. They are numbered from 0 among those that the run has
    on that node, whatever their numbers are there: who has which is the run's own business.
L4. A port that a node gives out is free there, and goes to nobody else, of any run, until it is back.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from libra.core.errors import UserError
from libra.core.ids import NodeId


class NodeLost(UserError):
    """A node of the allocation has failed."""


@dataclass(frozen=True, slots=True)
class Program:
    """name: for messages, such as `replica 2`. log_path: its output is appended there. env: added to what it
    inherits. gpus: see L3; none on a CPU."""

    name: str
    argv: Sequence[str]
    log_path: Path
    env: Mapping[str, str] = field(default_factory=dict)
    gpus: tuple[int, ...] = ()


class Process(Protocol):
    """A program that was started, with all that it starts."""

    name: str
    log_path: Path

    @property
    def returncode(self) -> int | None:
        """None while it runs; see L1."""
        ...

    async def wait(self) -> int:
        """Wait for its end; its status."""
        ...

    async def stop(self, grace_s: float = 10.0) -> int:
        """SIGTERM, and SIGKILL after `grace_s` seconds; its status. Harmless where it has ended."""
        ...

    def kill(self) -> None:
        """SIGKILL, without waiting."""
        ...

    def log_tail(self, num_lines: int = 20) -> str:
        """The last lines of its output."""
        ...


class Node(Protocol):
    """One machine. address: where its servers listen, and others find them. Coroutines raise UserError."""

    name: str
    address: str

    async def start(self, program: Program) -> Process:
        """Start it, without waiting for it to be ready for anything."""
        ...

    async def run_helper(self, program: Program) -> int:
        """Have the node's agent start a program outside the site's container, and return its status.

        The program outlives a cancellation of this. It must end by itself when the driver does, and gets a few
        seconds for that, in which it can clean up.
        """
        ...

    async def take_port(self) -> int:
        """One of `executor.engines.ports`; see L4."""
        ...

    async def give_back(self, port: int) -> None:
        """Its server is gone. Never fails."""
        ...

    async def any_port(self) -> int:
        """One that the kernel finds free, reserved for a server that listens within a minute."""
        ...

    async def look(self, paths: Sequence[str]) -> dict[str, Any]:
        """See `executor.system.launchers.agent.Agent.look`."""
        ...


class Launcher(Protocol):
    """The nodes of a run."""

    @property
    def nodes(self) -> Sequence[Node]:
        """All that are alive, spares included."""
        ...

    def node(self, node_id: NodeId) -> Node:
        """The machine that stands for a node of the plan now. Raises NodeLost where none is left for it."""
        ...

    async def roll_call(self) -> None:
        """Ask each node once more, so that `nodes` holds none that has just failed."""
        ...


def import_path() -> str:
    """PYTHONPATH under which another interpreter finds this very code, installed there or not."""
    root = str(Path(__file__).resolve().parents[3])
    return os.pathsep.join(filter(None, (root, os.environ.get("PYTHONPATH"))))


def thread_variables(count: int) -> dict[str, str]:
    """Give a process on a CPU so many threads. They wait asleep, since spinning is very slow on busy cores."""
    waits = {"OMP_WAIT_POLICY": os.environ.get("OMP_WAIT_POLICY", "PASSIVE")} if count > 1 else {}
    return {"OMP_NUM_THREADS": str(count), **waits}


def last_words(process: Process) -> str:
    """One line for a process that has ended: its name, its status and the last thing that it said."""
    lines = [line.strip() for line in process.log_tail().splitlines() if line.strip()]
    # After a rank's traceback, torch warns of the process group that was left open.
    lines = [line for line in lines if "destroy_process_group() was not called" not in line] or lines
    said = lines[-1] if lines else "it said nothing"
    return f"{process.name} ended with status {process.returncode}: {said} (log: {process.log_path})"

"""The driver's connection to the repository server on one node."""

import asyncio
import sys
from collections import Counter
from collections.abc import Hashable, Mapping
from pathlib import Path
from typing import Any, Final

from executor.system.launchers.base import Launcher, Node, NodeLost, Program, import_path
from executor.system.launchers.local import last_lines
from executor.system.launchers.reverse_connection import Connection, address_seen_from, call_from
from executor.tasks.tools.queueing import Slots
from executor.tasks.tools.result import EnvironmentFailed
from executor.tasks.workers.channel import Channel, WorkerLost
from executor.tasks.workers.frames import DRIVER_VARIABLE

_SERVER: Final = "executor.tasks.repos.nodes.server"
_START_S: Final = 120.0
_CLOSE_S: Final = 90.0


class ServerEnded(EnvironmentFailed):
    """An error raised if a node's repository server has exited although the node is still up.

    The model's sandboxed commands cannot cause this error.
    """


class Link:
    """The driver's RPC connection to the server that hosts episodes' repositories on one node.

    Attributes:
        commands: A semaphore that limits concurrent commands on the node.
        starts: A semaphore that limits concurrent workspace starts on the node.
        groups: The number of workspaces that each group has open on the node.
    """

    def __init__(self, launcher: Launcher, node: Node, log: Path, connection: Connection) -> None:
        self.node, self._launcher, self._log = node, launcher, log
        self.channel = Channel(connection)
        self.channel.close_when_lost(launcher, node)
        self.num_slots = 1
        self.commands, self.starts = Slots(), Slots()
        self.groups: Counter[Hashable] = Counter()

    @classmethod
    async def start(
        cls, launcher: Launcher, node: Node, log: Path, settings: Mapping[str, Any], num_slots: int
    ) -> "Link":
        """Start the server that hosts episodes' repositories on `node`, and return the connection to it.

        Args:
            num_slots: The maximum concurrent commands on the node, or 0 to derive it from the core count.

        Raises:
            UserError: If the server does not start.
        """
        address = await asyncio.to_thread(address_seen_from, node)
        async with call_from(address) as call:
            variables = {DRIVER_VARIABLE: call.target, "PYTHONPATH": import_path()}
            program = Program(f"places {node.name}", (sys.executable, "-P", "-m", _SERVER), log, variables)
            connection = await call.before(node.run_helper(program))
        if connection is None:
            last_line = (last_lines(log) or ["nothing"])[-1]
            raise EnvironmentFailed(
                f"its server did not connect to {address}, and said {last_line} (log: {log})"
            )
        link = cls(launcher, node, log, connection)
        try:
            by_cores = await link.ask("start", _START_S, **settings)
        except BaseException:
            await link.close()
            raise
        link.num_slots = num_slots or by_cores
        link.commands, link.starts = Slots(link.num_slots), Slots(link.num_slots)
        return link

    @property
    def is_alive(self) -> bool:
        """Whether the server is still connected."""
        return self.channel.is_open

    async def ask(self, method: str, limit_s: float, **arguments: Any) -> Any:
        """Call a method on the server and return its result. Cancelling the call cancels the remote work.

        Raises:
            NodeLost: If the node is lost.
            EnvironmentFailed: For any other failure.
        """
        try:
            answer = await self.channel.ask((method, arguments), limit_s)
        except TimeoutError:
            raise EnvironmentFailed(
                f"{self.node.name}: no answer in {limit_s:g} s; see {self._log}"
            ) from None
        except WorkerLost:
            raise await self._disconnect_error() from None
        if "error" in answer:
            raise EnvironmentFailed(f"{self.node.name}: {answer['error']}")
        return answer["result"]

    async def close(self) -> None:
        """Shut down the server, and wait until it has removed its repository workspaces."""
        await self.channel.shut_down(_CLOSE_S)

    async def _disconnect_error(self) -> NodeLost | EnvironmentFailed:
        if self.node in self._launcher.nodes:
            await self._launcher.roll_call()
        if self.node in self._launcher.nodes:
            return ServerEnded(f"{self.node.name}: the server of its repositories ended; see {self._log}")
        return NodeLost(f"node {self.node.name} was lost with the episode's repository")

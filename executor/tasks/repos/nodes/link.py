"""The driver's connection to the repository server on one node."""

import asyncio
import contextlib
import itertools
import sys
from collections import Counter
from collections.abc import Hashable, Mapping
from pathlib import Path
from typing import Any, Final

from executor.system.launchers.base import Launcher, Node, NodeLost, Program, import_path
from executor.system.launchers.local import last_lines
from executor.system.launchers.reverse_connection import (
    Connection,
    abort_when_lost,
    address_seen_from,
    call_from,
)
from executor.tasks.repos.nodes import wire
from executor.tasks.tools.queueing import Slots
from executor.tasks.tools.result import EnvironmentFailed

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
        self._reader, self._writer = connection
        self.num_slots = 1
        self.commands, self.starts = Slots(), Slots()
        self.groups: Counter[Hashable] = Counter()
        self._numbers = itertools.count()
        self._waiting: dict[int, asyncio.Future[dict[str, Any] | None]] = {}
        self._reading = asyncio.create_task(self._read(), name=f"answers of {node.name}")
        self._watching = asyncio.create_task(abort_when_lost(launcher, node, self._writer))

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
            variables = {wire.DRIVER_VARIABLE: call.target, "PYTHONPATH": import_path()}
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
        return not self._reading.done()

    async def ask(self, method: str, limit_s: float, **arguments: Any) -> Any:
        """Call a method on the server and return its result. Cancelling the call cancels the remote work.

        Raises:
            NodeLost: If the node is lost.
            EnvironmentFailed: For any other failure.
        """
        if not self.is_alive:
            raise await self._disconnect_error()
        number = self.tell(method, **arguments)
        waiting = self._waiting[number] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(limit_s):
                answer = await waiting
        except TimeoutError:
            raise EnvironmentFailed(
                f"{self.node.name}: no answer in {limit_s:g} s; see {self._log}"
            ) from None
        finally:
            if self._waiting.pop(number, None) is not None:
                wire.send(self._writer, {"id": number, "method": "cancel"})
        if answer is None:
            raise await self._disconnect_error()
        if "error" in answer:
            raise EnvironmentFailed(f"{self.node.name}: {answer['error']}")
        return answer["result"]

    def tell(self, method: str, **arguments: Any) -> int:
        """Send a request to the server without waiting for the response, and return the request's id."""
        number = next(self._numbers)
        wire.send(self._writer, {"id": number, "method": method, **arguments})
        return number

    async def close(self) -> None:
        """Shut down the server, and wait until it has removed its repository workspaces."""
        try:
            with contextlib.suppress(OSError):
                self._writer.write_eof()
            await asyncio.wait([self._reading], timeout=_CLOSE_S)
        finally:
            self._watching.cancel()
            self._writer.transport.abort()

    async def _read(self) -> None:
        while (answer := await wire.receive(self._reader)) is not None:
            self._resolve_request(answer["id"], answer)
        for number in list(self._waiting):
            self._resolve_request(number, None)

    def _resolve_request(self, number: int, answer: dict[str, Any] | None) -> None:
        waiting = self._waiting.pop(number, None)
        if waiting is not None and not waiting.done():
            waiting.set_result(answer)

    async def _disconnect_error(self) -> NodeLost | EnvironmentFailed:
        if self.node in self._launcher.nodes:
            await self._launcher.roll_call()
        if self.node in self._launcher.nodes:
            return ServerEnded(f"{self.node.name}: the server of its repositories ended; see {self._log}")
        return NodeLost(f"node {self.node.name} was lost with the episode's repository")

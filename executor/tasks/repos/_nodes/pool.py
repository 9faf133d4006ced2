"""Spreads episodes' places over the nodes of a job.

The episodes of a group share a node. So they share their image's download and cache, and a lost node costs whole
groups, which can be sampled again, and nothing of any other.
"""

import asyncio
import base64
import contextlib
import itertools
import logging
import os
import weakref
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from executor.system.launchers.base import Launcher, Node, NodeLost
from executor.tasks.repos._nodes import wire
from executor.tasks.repos._nodes.link import Link
from executor.tasks.repos.files import Files
from executor.tasks.repos.tasks import RepairTask
from executor.tasks.tools.queueing import Slots, queued
from executor.tasks.tools.result import EnvironmentFailed, ToolResult
from libra.core.errors import UserError
from libra.core.ids import ToolStatus

_FETCH_S: Final = 7200.0
_OPEN_S: Final = 3600.0
_BEYOND_ITS_LIMIT_S: Final = 300.0
"""A server enforces a command's time limit itself. This much later it counts as hung."""
_LOG: Final = logging.getLogger(__name__)


@dataclass(eq=False)
class Group:
    """What the episodes of one group hold in common: the node that they run on, once one has."""

    link: Link | None = None


class Pool:
    """settings: those of a server's `start`. num_slots: of each node, or 0. max_concurrent: of all, or 0."""

    def __init__(
        self, launcher: Launcher, settings: Mapping[str, Any], num_slots: int, max_concurrent: int
    ) -> None:
        self.logs: Path | None = None
        self.commands = Slots(max_concurrent) if max_concurrent else contextlib.nullcontext()
        self.time_limit_s: float = settings["sandbox"]["time_limit_s"]
        self._launcher, self._settings, self._num_slots = launcher, settings, num_slots
        self._links: dict[Node, Link] = {}
        self._unusable: dict[Node, str] = {}
        self._starting: asyncio.Task[None] | None = None
        self._groups: weakref.WeakValueDictionary[Hashable, Group] = weakref.WeakValueDictionary()
        self._numbers = itertools.count()

    def group(self, key: Hashable) -> Group:
        """Return the same object for equal keys, for as long as anybody holds it."""
        return self._groups.setdefault(key, Group())

    def place(self, repair: RepairTask, group: Group) -> "RemotePlace":
        """Return a place that is still to be opened."""
        return RemotePlace(self, next(self._numbers), repair, group)

    async def link_of(self, group: Group) -> Link:
        """Return the group's node, or else the one with the fewest groups for its slots. Raises EnvironmentFailed."""
        if group.link is None or not group.link.is_alive:
            await self._start_missing()
        if (
            group.link is None or not group.link.is_alive
        ):  # Another of its episodes may have chosen meanwhile.
            links = [link for link in self._links.values() if link.is_alive]
            if not links:
                why = next(iter(self._unusable.values()), "all are lost")
                raise EnvironmentFailed(f"no node can run commands: {why}")
            group.link = min(links, key=lambda link: (len(link.groups) + 1) / link.num_slots)
            # Nodes that tie take turns.
            self._links[group.link.node] = self._links.pop(group.link.node)
        return group.link

    async def close(self) -> None:
        """End the servers."""
        if self._starting is not None:
            self._starting.cancel()
            await asyncio.wait([self._starting])
        links, self._links = self._links, {}
        await asyncio.gather(*(link.close() for link in links.values()))

    async def _start_missing(self) -> None:
        """Start a server on each node that has none. An episode that is dropped meanwhile does not stop that."""
        if self._starting is None or self._starting.done():
            running = {node for node, link in self._links.items() if link.is_alive}
            missing = [node for node in self._launcher.nodes if node not in {*running, *self._unusable}]
            if not missing:
                return
            self._starting = asyncio.create_task(self._start_all(missing))
        with queued():
            await asyncio.shield(self._starting)

    async def _start_all(self, nodes: list[Node]) -> None:
        await asyncio.gather(*map(self._start, nodes))

    async def _start(self, node: Node) -> None:
        if (dead := self._links.pop(node, None)) is not None:
            await dead.close()
        name = f"repositories_{node.name.replace(' ', '_')}.log"
        log = self.logs / name if self.logs else Path(os.devnull)
        try:
            self._links[node] = await Link.start(self._launcher, node, log, self._settings, self._num_slots)
        except (UserError, OSError) as error:
            self._unusable[node] = str(error)
            _LOG.warning("warning: %s runs no episode's commands: %s", node.name, error)


class RemotePlace:
    """A `Place` on a node. Once it is open, its coroutines raise NodeLost if that node is lost."""

    def __init__(self, pool: Pool, number: int, repair: RepairTask, group: Group) -> None:
        self._pool, self._number, self._repair, self._group = pool, number, repair, group
        self._link: Link | None = None
        self._leave: Callable[[], object] = lambda: None

    async def open(self) -> str:
        """See `Place`. Nothing is lost with a node yet, so another takes its place."""
        while True:
            link = self._link = await self._pool.link_of(self._group)
            link.groups[self._group] += 1
            loop = asyncio.get_running_loop()
            self._leave = weakref.finalize(self, _leave_soon, loop, link, self._group, self._number)
            with contextlib.suppress(NodeLost):
                return await self._open_on(link)
            self._leave()

    async def _open_on(self, link: Link) -> str:
        repair = self._repair
        with queued():
            await link.ask("fetch", _FETCH_S, image=repair.image)
        files = {"repository": wire.plain_files(repair.repository), "tests": wire.plain_files(repair.tests)}
        async with link.starts:
            problem = await link.ask("open", _OPEN_S, place=self._number, image=repair.image, **files)
        return problem and f"{link.node.name}: {problem}"

    async def run(self, command: str, *, stdin: bytes = b"", time_limit_s: float | None = None) -> ToolResult:
        """See `Place`."""
        limit_s = time_limit_s or self._pool.time_limit_s
        return await self._in_slot("run", limit_s, command=command, stdin=base64.b64encode(stdin).decode())

    async def test(self, tests: Files | None, command: str, time_limit_s: float) -> ToolResult:
        """See `Place`."""
        return await self._in_slot("test", time_limit_s, command=command, tests=wire.plain_files(tests))

    def close(self) -> None:
        """See `Place`. Any thread may call this."""
        self._leave()

    async def _in_slot(self, method: str, time_limit_s: float, **arguments: Any) -> ToolResult:
        link, clock = self._link, asyncio.get_running_loop().time
        assert link is not None
        called_s = clock()
        # In this order, a busy node holds none of the whole job's slots while it waits for its own.
        async with link.commands, self._pool.commands:
            waited_s = clock() - called_s
            arguments |= {"place": self._number, "time_limit_s": time_limit_s}
            fields = await link.ask(method, time_limit_s + _BEYOND_ITS_LIMIT_S, **arguments)
        status, latency_s = ToolStatus(fields["status"]), clock() - called_s
        return ToolResult(status, fields["payload"], latency_s, fields["exit_code"], waited_s)


def _leave_soon(loop: asyncio.AbstractEventLoop, link: Link, group: Group, place: int) -> None:
    def leave() -> None:
        link.groups[group] -= 1
        if not link.groups[group]:
            del link.groups[group]
        link.tell("close", place=place)

    with contextlib.suppress(RuntimeError):  # The loop has ended, and the server with it.
        loop.call_soon_threadsafe(leave)

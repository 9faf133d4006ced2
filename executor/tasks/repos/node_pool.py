"""Distribution of episodes' repository workspaces over the nodes of a job.

The episodes of one prompt group run on the same node, so they share one image download and cache. If a node
is lost, only its own groups are affected, each as a whole, so they can be sampled again.

A node is excluded if its server does not start, or if a workspace fails there but opens on another node. An
excluded node's groups are also sampled again, and the node is retried in the background.
"""

import asyncio
import contextlib
import contextvars
import itertools
import logging
import os
import sys
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from executor.system.clock import cancel_all
from executor.system.launchers.base import Launcher, Node, NodeLost, Program
from executor.system.launchers.local import last_lines
from executor.system.launchers.reverse_connection import Connection, address_seen_from, call_from
from executor.tasks.repos.tasks import Files, RepairTask
from executor.tasks.tools.queueing import Slots, queued
from executor.tasks.tools.result import EnvironmentFailed, ToolResult
from executor.tasks.workers.channel import Channel, WorkerLost
from executor.tasks.workers.frames import DRIVER_VARIABLE
from libra.core.errors import UserError
from libra.core.ids import ToolStatus
from libra.system.import_paths import import_path

_SERVER: Final = "executor.tasks.repos.node_server"
_START_S: Final = 120.0
_CLOSE_S: Final = 90.0

_FETCH_S: Final = 7200.0
_OPEN_S: Final = 3600.0
_HANG_MARGIN_S: Final = 300.0
"""The time past a command's limit, which the server itself enforces, after which the server counts as hung."""
_FIRST_RETRY_S: Final = 5.0
_MAX_RETRY_S: Final = 600.0
_LOG: Final = logging.getLogger(__name__)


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


@dataclass(eq=False)
class Group:
    """The node assignment shared by the episodes of one group. `link` is None until a node is chosen."""

    link: Link | None = None


class Pool:
    """A pool of per-node servers that host episodes' repository workspaces.

    Args:
        settings: The arguments of a server's `start` request.
        num_slots: The maximum concurrent commands per node, or 0 to derive it from the core count.
        max_concurrent: The maximum concurrent commands across all nodes, or 0 for no limit.

    Attributes:
        left_out: The nodes that are currently excluded from running episodes, each with the reason.
        warn: Receives a warning whenever a node is excluded.
    """

    def __init__(
        self, launcher: Launcher, settings: Mapping[str, Any], num_slots: int, max_concurrent: int
    ) -> None:
        self.logs: Path | None = None
        self.commands = Slots(max_concurrent) if max_concurrent else contextlib.nullcontext()
        self.time_limit_s: float = settings["sandbox"].time_limit_s
        self._launcher, self._settings, self._num_slots = launcher, settings, num_slots
        self._links: dict[Node, Link] = {}
        self.left_out: dict[Node, str] = {}
        self.warn: Callable[[str], None] = _LOG.warning
        self._last_opened: RepairTask | None = None
        self._retries: dict[Node, asyncio.Task[None]] = {}
        self._retry_delays_s: dict[Node, float] = {}
        self._starting: asyncio.Task[None] | None = None
        self._groups: weakref.WeakValueDictionary[Hashable, Group] = weakref.WeakValueDictionary()
        self._numbers = itertools.count()

    def group(self, key: Hashable) -> Group:
        """Return the node assignment of the prompt group identified by `key`, creating it if necessary.

        The pool forgets the assignment once no caller holds it.
        """
        return self._groups.setdefault(key, Group())

    def place(self, repair: RepairTask, group: Group) -> "RemoteWorkspace":
        """Create an unopened remote workspace for a repair task."""
        return RemoteWorkspace(self, next(self._numbers), repair, group)

    async def link_of(self, group: Group, avoid: Collection[Node] = ()) -> Link | None:
        """Return the connection to the group's node, or None if no node outside `avoid` is usable.

        A group without a usable node is assigned to the node with the fewest groups relative to its capacity.
        """

        def is_usable(link: Link | None) -> bool:
            return (
                link is not None and link.is_alive and not (link.node in self.left_out or link.node in avoid)
            )

        if not is_usable(group.link):
            await self._start_missing()
        if not is_usable(group.link):  # Another episode of the group may have chosen a node meanwhile.
            if not (links := list(filter(is_usable, self._links.values()))):
                return None
            group.link = min(links, key=lambda link: (len(link.groups) + 1) / link.num_slots)
            # Break ties round robin.
            self._links[group.link.node] = self._links.pop(group.link.node)
        return group.link

    def note_opened(self, node: Node, repair: RepairTask, problems: Mapping[Node, str]) -> None:
        """Record that a task's workspace opened on `node`, and exclude the nodes on which it failed to open.

        If `node` is itself excluded, no other node is excluded.

        Args:
            problems: The error message from each node that failed.
        """
        self._last_opened = repair
        if node not in self.left_out:  # Two nodes that each lack an image must not exclude each other.
            for other, problem in problems.items():
                self._exclude_node(other, problem)

    def _exclude_node(self, node: Node, reason: str) -> None:
        if node not in self.left_out and node in self._launcher.nodes:
            self.left_out[node] = reason
            # Use a fresh context, or the retries' waits would be attributed to the caller's episode.
            self._retries[node] = asyncio.create_task(self._retry(node), context=contextvars.Context())
            self.warn(f"warning: {node.name} runs no episode's commands until a later try succeeds: {reason}")

    async def close(self) -> None:
        """Cancel pending starts and retries, and shut down the servers on all nodes."""
        await cancel_all([*self._retries.values(), *filter(None, [self._starting])])
        links, self._links = self._links, {}
        await asyncio.gather(*(link.close() for link in links.values()))

    async def _retry(self, node: Node) -> None:
        """Probe an excluded node with exponential backoff, and readmit it once it works.

        The probe opens a throwaway workspace, so no episode waits for it. Readmission does not reset the
        backoff.
        """
        while node in self._launcher.nodes:
            delay_s = self._retry_delays_s.get(node, _FIRST_RETRY_S)
            self._retry_delays_s[node] = min(2 * delay_s, _MAX_RETRY_S)
            await asyncio.sleep(delay_s)
            if await self._probe_node(node):
                _LOG.warning("note: %s runs episodes' commands again", node.name)
                break
        del self.left_out[node]

    async def _probe_node(self, node: Node) -> bool:
        try:
            link = self._links.get(node)
            if link is None or not link.is_alive:
                link = await self._start(node)
            if self._last_opened is None:
                return True
            with contextlib.closing(self.place(self._last_opened, Group())) as place:
                return not await place.open_on(link)
        except (UserError, OSError):
            return False

    async def _start_missing(self) -> None:
        """Start a server on each non-excluded node that has none. Cancelling the caller does not abort the starts."""
        if self._starting is None or self._starting.done():
            running = {node for node, link in self._links.items() if link.is_alive}
            missing = [node for node in self._launcher.nodes if node not in {*running, *self.left_out}]
            if not missing:
                return
            self._starting = asyncio.create_task(self._start_all(missing))
        with queued():
            await asyncio.shield(self._starting)

    async def _start_all(self, nodes: list[Node]) -> None:
        async def start(node: Node) -> None:
            try:
                await self._start(node)
            except (UserError, OSError) as error:
                self._exclude_node(node, str(error))

        await asyncio.gather(*map(start, nodes))

    async def _start(self, node: Node) -> Link:
        if (dead := self._links.pop(node, None)) is not None:
            await dead.close()
        name = f"repositories_{node.name.replace(' ', '_')}.log"
        log = self.logs / name if self.logs else Path(os.devnull)
        link = self._links[node] = await Link.start(
            self._launcher, node, log, self._settings, self._num_slots
        )
        return link


class RemoteWorkspace:
    """An episode's repository workspace (`RepoWorkspace`) on one of the job's nodes, accessed by RPC.

    `run` and `test` raise NodeLost if the node is lost, or has been excluded as faulty.
    """

    def __init__(self, pool: Pool, number: int, repair: RepairTask, group: Group) -> None:
        self._pool, self._number, self._repair, self._group = pool, number, repair, group
        self._link: Link | None = None
        self._leave: Callable[[], object] = lambda: None

    async def open(self) -> str:
        """Open the workspace on the first node that succeeds, and exclude the nodes that failed.

        Returns:
            "" on success. If every node fails, the image may be at fault, so none is excluded and the first
                error message is returned.

        Raises:
            EnvironmentFailed: If no node is usable.
        """
        pool, problems = self._pool, dict[Node, str]()
        while (link := await pool.link_of(self._group, problems)) is not None:
            with contextlib.suppress(NodeLost):
                if not (problem := await self.open_on(link)):
                    pool.note_opened(link.node, self._repair, problems)
                    return ""
                problems[link.node] = problem
            self._leave()
        if not problems:
            why = next(iter(pool.left_out.values()), "all are lost")
            raise EnvironmentFailed(f"no node can run commands: {why}")
        return next(iter(problems.values()))

    async def open_on(self, link: Link) -> str:
        """Open the workspace on the node of `link`, and return an error message, or "" on success.

        Raises NodeLost if the node is lost.
        """
        self._link, repair = link, self._repair
        link.groups[self._group] += 1
        loop = asyncio.get_running_loop()
        self._leave = weakref.finalize(self, _schedule_close, loop, link, self._group, self._number)
        files = {"repository": _for_node(repair.repository), "tests": _for_node(repair.tests)}
        try:
            # A start has its own deadline, so that a hung start leaves the episode time to try another node.
            with queued():
                await link.ask("fetch", _FETCH_S, image=repair.image)
                async with link.starts:
                    problem = await link.ask("open", _OPEN_S, place=self._number, image=repair.image, **files)
        except EnvironmentFailed as error:
            return str(error)
        return problem and f"{link.node.name}: {problem}"

    async def run(self, command: str, *, stdin: bytes = b"", time_limit_s: float | None = None) -> ToolResult:
        """Run a shell command in the repository's folder on the remote node."""
        limit_s = time_limit_s or self._pool.time_limit_s
        return await self._in_slot("run", limit_s, command=command, stdin=stdin)

    async def test(self, tests: Files | None, command: str, time_limit_s: float) -> ToolResult:
        """Run `command` with the hidden tests on the remote node. If `tests` is None, use the image's own."""
        return await self._in_slot("test", time_limit_s, command=command, tests=_for_node(tests))

    def close(self) -> None:
        """Ask the node's server to remove the workspace. Any thread may call this."""
        self._leave()

    async def _in_slot(self, method: str, time_limit_s: float, **arguments: Any) -> ToolResult:
        link, clock = self._link, asyncio.get_running_loop().time
        assert link is not None
        called_s = clock()
        self._raise_if_excluded(link.node)
        try:
            # Take the node's slot first, so that waiting for a busy node ties up no job-wide slot.
            async with link.commands, self._pool.commands:
                waited_s = clock() - called_s
                arguments |= {"place": self._number, "time_limit_s": time_limit_s}
                fields = await link.ask(method, time_limit_s + _HANG_MARGIN_S, **arguments)
        except EnvironmentFailed:
            if link.is_alive:  # Open a spare workspace to find out whether the whole node is broken.
                with contextlib.closing(self._pool.place(self._repair, Group(link))) as spare:
                    await spare.open()
            self._raise_if_excluded(link.node)
            raise
        self._raise_if_excluded(link.node)
        status, latency_s = ToolStatus(fields["status"]), clock() - called_s
        return ToolResult(status, fields["payload"], latency_s, fields["exit_code"], waited_s)

    def _raise_if_excluded(self, node: Node) -> None:
        """Raise NodeLost if the node has been excluded, because its results cannot be trusted.

        Whatever stops containers from starting, such as a full disk, may also make a correct fix fail.
        """
        if reason := self._pool.left_out.get(node):
            raise NodeLost(f"node {node.name} was left out with the episode's repository: {reason}")


def _for_node(files: Files | None) -> Files | None:
    """Prepare files for another node. A folder is sent by its absolute path, so the nodes must share it."""
    return files and Files(dict(files.texts), files.folder and files.folder.absolute())


def _schedule_close(loop: asyncio.AbstractEventLoop, link: Link, group: Group, place: int) -> None:
    def leave() -> None:
        link.groups[group] -= 1
        if not link.groups[group]:
            del link.groups[group]
        link.channel.tell(("close", {"place": place}))

    with contextlib.suppress(RuntimeError):  # The event loop has closed, and the server has exited with it.
        loop.call_soon_threadsafe(leave)

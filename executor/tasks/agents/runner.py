"""Management of the processes that run the user's agent, once per trajectory."""

import asyncio
import json
import logging
import os
import pickle
import socket
import sys
import tempfile
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final
from urllib.parse import urlsplit

from executor.system.access import SECRET_VARIABLE
from executor.system.launchers.base import Launcher, Node, NodeLost, Process, Program, last_words
from executor.system.launchers.local import ManagedProcess
from executor.system.launchers.reverse_connection import address_seen_from, call_from
from executor.tasks.agents import worker
from executor.tasks.agents.endpoint import Endpoint, Grant
from executor.tasks.environments.faults import STALLED
from executor.tasks.tools.queueing import queued
from executor.tasks.tools.result import CallFailed, EnvironmentFailed
from executor.tasks.workers.channel import Channel, WorkerLost
from executor.tasks.workers.frames import DRIVER_VARIABLE
from libra.config.tasks.agent import AgentConfig
from libra.system.import_paths import inherited_path, last_folders
from libra.usercode.loading import is_file

_IMPORT_S: Final = 600.0
_ENDED: Final = "the process that starts the agents has ended, or its node was lost"
_MAX_REPORT_BYTES: Final = 65_536
_NO_KEY: Final = "set-for-each-trajectory"
_STOP_S: Final = worker.GRACE_S + 3


class AgentFailed(CallFailed):
    """An error raised if an agent fails to produce a reward.

    Attributes:
        unparsed: The text that the agent failed to parse as JSON.
    """

    unparsed = ""


@dataclass(frozen=True, slots=True)
class _ForkServer:
    """The driver's handle to one `worker` process, which forks agents.

    Its supervisor process kills all agents if the driver is killed.
    """

    process: Process
    channel: Channel

    async def ask(self, request: dict[str, Any], limit_s: float | None = None) -> dict[str, Any]:
        """Send a request to the fork server and return its result. Cancellation stops the agent."""
        try:
            return await self.channel.ask(request, limit_s)
        except WorkerLost:
            return {"error": _ENDED}

    async def close(self) -> None:
        """Wait briefly for stopping agents to clean up, then stop the fork server and any that remain."""
        try:
            await self.channel.wait_idle(_STOP_S)
        finally:
            self.channel.close()
            await self.process.stop(_STOP_S)


def _path_variables(argv: Sequence[str]) -> dict[str, str]:
    return {"PYTHONPATH": inherited_path(argv[0])} if "PYTHONPATH" in os.environ else {}


async def _start_here(argv: Sequence[str], log: Path, hidden: Collection[str]) -> _ForkServer:
    """Start a fork server on this node, without the environment variables in `hidden`."""
    inherited = {name: value for name, value in os.environ.items() if name not in hidden}
    ours, theirs = socket.socketpair()
    with ours, theirs:
        process = await ManagedProcess.start(
            "agents", argv, _path_variables(argv), log, inherited=inherited, stdin=theirs.fileno()
        )
        connection = await asyncio.open_connection(sock=ours.dup())
    return _ForkServer(process, Channel(connection, _MAX_REPORT_BYTES))


async def _start_on(
    launcher: Launcher, node: Node, address: str, argv: Sequence[str], log: Path
) -> _ForkServer:
    """Start a fork server on `node`, and wait for it to connect to `address`. Raises UserError if it does not."""
    async with call_from(address) as call:
        variables = _path_variables(argv) | {DRIVER_VARIABLE: call.target}
        process = await node.start(Program(f"agents {node.name}", argv, log, variables))
        try:
            if (connection := await call.before(process.wait())) is None:
                is_silent = process.returncode is None
                why = f"{process.name} did not connect to {address}" if is_silent else last_words(process)
                raise EnvironmentFailed(f"{why}; fix that, or set all_nodes: false")
        except BaseException:
            process.kill()
            raise
    channel = Channel(connection, _MAX_REPORT_BYTES)
    channel.close_when_lost(launcher, node)
    return _ForkServer(process, channel)


class AgentRunner:
    """Runs the user's agent in forked processes, each with its own key to Libra's API server.

    The API server and fork servers start on first use, and again after `close`.

    Attributes:
        log_path: The file for the agents' output. If None, errors quote the last output line.
        hidden_variables: The environment variables that agents do not inherit.
        launcher: Provides the job's nodes, once the job exists.
    """

    def __init__(self, config: AgentConfig) -> None:
        self._config = config
        self.log_path: Path | None = None
        self.hidden_variables: Collection[str] = ()
        self._endpoint: Endpoint | None = None
        self.launcher: Launcher | None = None
        self._servers: dict[Node | None, _ForkServer] = {}
        self._starting = asyncio.Lock()
        self._own_log: IO[bytes] | None = None
        self._num_late_failures = 0

    async def start(self) -> tuple[Endpoint, _ForkServer]:
        """Start any missing servers, and return the API server and the least loaded fork server.

        Raises:
            UserError: If a fork server cannot start or import the agent.
        """
        with queued():
            async with self._starting:
                if self._endpoint is None:
                    self._endpoint = Endpoint(self._config.max_body_bytes)
                    await self._endpoint.start()
                places = self.launcher.nodes if self.launcher and self._config.all_nodes else [None]
                running = {place for place, server in self._servers.items() if server.channel.is_open}
                if missing := [each for each in places if each not in running]:
                    starts = (self._start_server(self._endpoint, each) for each in missing)
                    for error in await asyncio.gather(*starts, return_exceptions=True):
                        if error is not None and not isinstance(error, NodeLost):
                            raise error
                if not (servers := [self._servers[each] for each in places if each in self._servers]):
                    raise self.failure("no node of the job is left for it")
                return self._endpoint, min(servers, key=lambda server: server.channel.num_pending)

    async def run(self, row: dict[str, Any], grant: Grant) -> float | None:
        """Run the agent on a dataset row, and return the reward that it returned or posted, or None.

        Raises:
            EnvironmentFailed: If the agent fails.
        """
        endpoint, server = await self.start()
        with endpoint.accepting(grant):
            # The row is pickled apart, so that a failure to unpickle it fails only this agent.
            report = await server.ask({"row": pickle.dumps(row), "key": grant.key})
        if report["error"]:
            failure = self.failure(report["error"], report.get("kind", STALLED), server.process.log_path)
            failure.unparsed = report.get("unparsed", "")
            raise failure
        return report.get("reward", grant.reward)

    def failure(self, why: str, kind: str = STALLED, log_path: Path | None = None) -> AgentFailed:
        """Build an `AgentFailed` error that names the agent and points to its log."""
        log = f"; see {log_path or self._log_path_for('*' * self._config.all_nodes)}" if self.log_path else ""
        process = self._servers[None].process if None in self._servers else None
        if not log and process and (line := process.log_tail(1)[:200].strip()):
            log = "" if line[:40] in why else f"; its output ends with {line!r}"
        return AgentFailed(f"agent {self._config.name}: {why}{log}").of_kind(kind)

    def note_late_failure(self, error: BaseException) -> None:
        """Warn that an agent failed after posting its reward, on the 1st, 2nd, 4th, ... occurrence."""
        self._num_late_failures += 1
        if self._num_late_failures.bit_count() == 1:
            logging.getLogger(__name__).warning(
                "warning: an agent failed after it posted its reward, which stands (%d so far): %s",
                self._num_late_failures,
                error,
            )

    async def close(self) -> None:
        """Stop all agents and the API server."""
        endpoint, self._endpoint, self._starting = self._endpoint, None, asyncio.Lock()
        servers, self._servers = self._servers, {}
        try:
            await asyncio.gather(*(server.close() for server in servers.values()))
        finally:
            if self._own_log is not None:
                self._own_log.close()
                self._own_log = None
            if endpoint is not None:
                await endpoint.close()

    def _log_path_for(self, node_name: str) -> Path:
        if self.log_path is None:
            self._own_log = self._own_log or tempfile.NamedTemporaryFile(prefix="libra-agents-")  # noqa: SIM115
            return Path(self._own_log.name)
        suffix = f"_{node_name.replace(' ', '_')}" if node_name else ""
        return self.log_path.with_stem(self.log_path.stem + suffix)

    async def _start_server(self, endpoint: Endpoint, node: Node | None) -> None:
        if (dead := self._servers.pop(node, None)) is not None:
            await dead.close()
        python = os.path.abspath(self._config.interpreter_path or sys.executable)
        argv, hidden = (python, "-P", "-u", worker.__file__), [SECRET_VARIABLE, *self.hidden_variables]
        if node is None or self.launcher is None:
            base_url, server = endpoint.base_url, await _start_here(argv, self._log_path_for(""), hidden)
        else:
            address = await asyncio.to_thread(address_seen_from, node)
            base_url, log = await endpoint.base_url_at(address), self._log_path_for(node.name)
            server = await _start_on(self.launcher, node, address, argv, log)
        await self._import_agent(server, base_url, hidden)
        self._servers[node] = server

    async def _import_agent(self, server: _ForkServer, base_url: str, hidden: list[str]) -> None:
        config = self._config
        source, _, attribute = config.function.rpartition(":")
        settings = {
            "source": os.path.abspath(source) if is_file(source) else source,
            "attribute": attribute,
            "kwargs": config.function_kwargs,
            "command": config.command,
            "folder": os.path.abspath(config.cwd_path),
            "path": None if config.interpreter_path else [*map(os.path.abspath, sys.path)],
            "last_folders": last_folders(config.interpreter_path) if config.interpreter_path else [],
            "base_url": base_url,
            "variables": _variables(base_url, config.anthropic_variables),
            "hidden_variables": [name for name in hidden if name],
            "key_variables": ["OPENAI_API_KEY", *["ANTHROPIC_API_KEY"] * config.anthropic_variables],
        }
        error = "it was interrupted"
        try:
            error = (await server.ask({"settings": json.dumps(settings)}, _IMPORT_S))["error"]
        except TimeoutError:
            error = f"importing it took more than {_IMPORT_S:g} s"
        finally:
            if error:
                server.process.kill()
                await server.close()
        if error:
            raise self.failure(error, log_path=server.process.log_path)


def _variables(base_url: str, with_anthropic: bool) -> dict[str, str]:
    """Return environment variables that point API clients at `base_url`, bypassing any HTTP proxy.

    The API key is a placeholder, so a client created at import time cannot authenticate.
    """
    exempt = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    direct = ",".join(filter(None, (exempt, urlsplit(base_url).hostname)))
    anthropic = {"ANTHROPIC_BASE_URL": base_url.removesuffix("/v1"), "ANTHROPIC_API_KEY": _NO_KEY}
    return (anthropic if with_anthropic else {}) | {
        "OPENAI_BASE_URL": base_url,
        "OPENAI_API_BASE": base_url,
        "OPENAI_API_KEY": _NO_KEY,
        "OPENAI_AGENTS_DISABLE_TRACING": os.environ.get("OPENAI_AGENTS_DISABLE_TRACING", "1"),
        "no_proxy": direct,
        "NO_PROXY": direct,
    }

"""Processes on this machine, started and ended for certain.

Guarantees: a program runs under a guard (`guard.py`) in a session of its own, so a terminal's Ctrl-C reaches only
the driver; its output goes to a log file; its end is noticed; `stop` ends it and all its descendants, politely and
then by force; and if the driver dies, by SIGKILL even, nothing is left behind. Linux only.
"""

import asyncio
import contextlib
import os
import shutil
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from executor.system.launchers import guard
from executor.system.launchers.agent import Agent
from executor.system.launchers.base import Program
from executor.system.launchers.task import device_env
from libra.core.errors import UserError
from libra.core.ids import NodeId

_TAIL_BYTES = 65_536
_KILL_WAIT_S = 10.0
_HELPER_POLL_S = 0.2


def guarded(argv: Sequence[str], orphan_grace_s: float, orphan_wait_s: float = 0.0) -> list[str]:
    """The command that runs `argv` under a guard of this process; see `ManagedProcess.start`."""
    head = [sys.executable, "-I", "-S", guard.__file__, str(os.getpid()), str(orphan_grace_s)]
    return [*head, *([str(orphan_wait_s)] if orphan_wait_s else []), "--", *argv]


def last_lines(path: Path) -> list[str]:
    """Return the lines at the end of a log, or none if it cannot be read."""
    with contextlib.suppress(OSError), path.open("rb") as log:
        log.seek(max(0, log.seek(0, os.SEEK_END) - _TAIL_BYTES))
        return log.read().decode(errors="replace").splitlines()
    return []


class ManagedProcess:
    """One running program with its descendants. Make it with `start`."""

    def __init__(self, name: str, process: asyncio.subprocess.Process, log_path: Path) -> None:
        self.name = name
        self.log_path = log_path
        self._process = process

    @classmethod
    async def start(
        cls,
        name: str,
        argv: Sequence[str],
        env: Mapping[str, str],
        log_path: str | Path,
        *,
        orphan_grace_s: float = 5.0,
        inherited: Mapping[str, str] = os.environ,
        talks: bool = False,
        orphan_wait_s: float = 0.0,
    ) -> "ManagedProcess":
        """Start `argv`, with `env` added to `inherited`, its output appended to `log_path`.

        orphan_grace_s: seconds from SIGTERM to SIGKILL if this process dies first. talks: its stdin and stdout are
        for `write_line` and `read_line`, and only stderr is logged. orphan_wait_s: seconds before that SIGTERM.
        Raises UserError where the program does not exist. Call it from the thread that runs the event loop.
        """
        environment = {**inherited, **env}
        if shutil.which(argv[0], path=environment.get("PATH")) is None:
            raise UserError(f"{name}: no program {argv[0]}; install it, or name the right one")
        path = Path(log_path)
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                *guarded(argv, orphan_grace_s, orphan_wait_s),
                stdin=asyncio.subprocess.PIPE if talks else asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE if talks else log,
                stderr=log,
                env=environment,
                start_new_session=True,
            )
        return cls(name, process, path)

    @property
    def pid(self) -> int:
        """Id of the guard, which is also the id of the session; the program is its first descendant."""
        return self._process.pid

    @property
    def returncode(self) -> int | None:
        """None while it runs; else its exit status, 128 + N where signal N ended it or its guard."""
        code = self._process.returncode
        return 128 - code if code is not None and code < 0 else code

    def descendants(self) -> list[int]:
        """Ids of the program and of what it started, without the guard; empty when it has ended."""
        return guard.descendants(self.pid) if self.returncode is None else []

    async def wait(self) -> int:
        """Wait for its end, and that of all its descendants; the exit status."""
        code = await self._process.wait()
        if code >= 0:
            return code
        # Somebody killed the guard, which then could not sweep.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signal.SIGKILL)
        return 128 - code

    async def stop(self, grace_s: float = 10.0) -> int:
        """SIGTERM to the program, after `grace_s` seconds SIGKILL to it and its descendants; the exit status.

        Harmless where it has ended. Where the caller is cancelled meanwhile, it is killed at once.
        """
        try:
            if self._send(signal.SIGTERM):
                await asyncio.wait_for(self.wait(), grace_s)
        except TimeoutError:
            pass
        finally:
            if self.returncode is None:
                self._send(guard.KILL_NOW)
        try:
            return await asyncio.wait_for(self.wait(), _KILL_WAIT_S)
        except TimeoutError:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            return await self.wait()

    def write_line(self, line: str) -> None:
        """To a program that `talks`; lost where it has ended."""
        assert self._process.stdin is not None
        self._process.stdin.write(line.encode() + b"\n")

    async def read_line(self) -> bytes:
        """From a program that `talks`; empty at its end."""
        assert self._process.stdout is not None
        return await self._process.stdout.readline()

    def terminate(self) -> None:
        """SIGTERM to the program, without waiting; harmless where it has ended."""
        self._send(signal.SIGTERM)

    def kill(self) -> None:
        """SIGKILL to it and its descendants at once, without waiting; harmless where it has ended."""
        self._send(guard.KILL_NOW)

    def log_tail(self, num_lines: int = 20) -> str:
        """The last lines of its output; empty where there is none."""
        return "\n".join(last_lines(self.log_path)[-num_lines:]) if num_lines > 0 else ""

    def _send(self, number: int) -> bool:
        """Signal the guard; whether it was there to be signalled."""
        if self.returncode is not None:
            return False
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, number)  # `send_signal` may reap it, and asyncio then reports status 255
            return True
        return False


class LocalLauncher:
    """This machine: a `Launcher`, and its only `Node`. ports: as `executor.engines.ports`."""

    name = "this machine"

    def __init__(self, address: str, ports: str) -> None:
        self.address = address
        self.nodes = (self,)
        self._agent = Agent(address, ports)

    def node(self, node_id: NodeId) -> "LocalLauncher":
        """See `Launcher`."""
        return self

    async def roll_call(self) -> None:
        """Nothing: who asks is alive."""

    async def start(self, program: Program) -> ManagedProcess:
        """See `Node`."""
        env = {**self._agent.network_env(), **program.env, **device_env(program.gpus, os.environ)}
        return await ManagedProcess.start(program.name, program.argv, env, program.log_path)

    async def run_helper(self, program: Program) -> int:
        """See `Node`."""
        number = self._agent.start_helper(program.argv, program.env, str(program.log_path))
        while (status := self._agent.helper_status(number)) is None:
            await asyncio.sleep(_HELPER_POLL_S)
        return status

    async def take_port(self) -> int:
        """See `Node`."""
        return self._agent.take_port()

    async def give_back(self, port: int) -> None:
        """See `Node`."""
        self._agent.give_back(port)

    async def any_port(self) -> int:
        """See `Node`."""
        return self._agent.any_port()

    async def look(self, paths: Sequence[str]) -> dict[str, Any]:
        """See `Node`."""
        return await asyncio.to_thread(self._agent.look, paths)  # nvidia-smi takes a while

    def close(self) -> None:
        """Give all ports back."""
        self._agent.close()

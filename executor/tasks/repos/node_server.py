"""The server process that hosts episodes' repository workspaces on one node.

It connects to the driver and listens on no port. When that connection closes or Slurm ends the job, it
removes all its workspaces and exits.
"""

import asyncio
import contextlib
import logging
import os
import pickle
import signal
from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any, Final

from executor.system.clock import cancel_all
from executor.tasks.repos.container_checks import exposure_of, judge_exposure
from executor.tasks.repos.containers import ContainerWorkspace
from executor.tasks.repos.tasks import Files
from executor.tasks.repos.workspace_factory import Site
from executor.tasks.repos.workspaces import RepoWorkspace
from executor.tasks.tools.private import hide_all
from executor.tasks.tools.sandbox import slots_by_cores
from executor.tasks.workers import frames
from libra.config.tasks.coding import ContainerCommands
from libra.config.tasks.parts import SandboxConfig
from libra.core.errors import UserError

_UNLIMITED: Final = 1 << 20
"""An effectively infinite concurrency limit.

Commands queue in the driver instead, so that waiting does not count against their timeouts.
"""


class _Server:
    """An RPC server that dispatches each request from the driver to its `_on_<method>` coroutine."""

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self._writer = writer
        self._site: Site | None = None
        self._is_confined = False
        self._places: dict[int, RepoWorkspace] = {}
        self._answering: dict[int, asyncio.Task[dict[str, Any]]] = {}
        self._last_use: dict[int, asyncio.Task[dict[str, Any]]] = {}

    async def serve(self, reader: asyncio.StreamReader) -> None:
        try:
            with contextlib.suppress(OSError, EOFError):
                while True:
                    number, body = await frames.read_frame(reader.readexactly)
                    self._dispatch(number, pickle.loads(body))
        finally:
            await cancel_all(self._answering.values())
            if self._site is not None:
                await self._site.close()

    def _dispatch(self, number: int, request: tuple[str, dict[str, Any]] | None) -> None:
        if request is None:
            if number in self._answering:
                self._answering[number].cancel()
            return
        method, arguments = request
        task = self._answering[number] = asyncio.create_task(self._answer(method, arguments))
        task.add_done_callback(lambda _: self._reply(number))
        if "place" in arguments and method != "close":
            self._last_use[arguments["place"]] = task

    async def _answer(self, method: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
        try:
            return {"result": await getattr(self, f"_on_{method}")(**arguments)}
        except (UserError, OSError) as error:
            return {"error": str(error)}
        except Exception as error:  # Always respond, or the driver would keep waiting.
            logging.getLogger(__name__).exception("%s failed", method)
            return {"error": f"{type(error).__name__}: {error}"}

    def _reply(self, number: int) -> None:
        task = self._answering.pop(number)
        if not self._writer.is_closing():
            answer = {"error": "the request was cancelled"} if task.cancelled() else task.result()
            self._writer.write(frames.reply_frame(number, answer))

    async def _on_start(
        self,
        backend: str,
        container: ContainerCommands,
        sandbox: SandboxConfig,
        variables: dict[str, str],
        private: dict[str, str],
    ) -> int:
        """Set up the sandbox or container runtime, and return how many commands this node can run at once.

        `variables` are default environment variables. A value that the node already sets, such as TMPDIR, is kept.
        `private` has the paths to hide from sandboxes.
        """
        for name, value in variables.items():
            os.environ.setdefault(name, value)
        hide_all(private)
        self._site = Site(backend, container, replace(sandbox, max_concurrent=_UNLIMITED))
        await self._site.isolation()
        return slots_by_cores()

    async def _on_fetch(self, image: str) -> None:
        assert self._site is not None
        if self._site.runtime is not None:
            await self._site.runtime.fetch(image)

    async def _on_open(self, place: int, image: str, repository: Files | None, tests: Files | None) -> str:
        assert self._site is not None
        made = self._site.place(image, repository, tests)
        self._places[place] = made
        problem = await made.open()
        # Nodes may be configured differently from the one that ran the checks.
        if not (problem or self._is_confined) and self._site.runtime and isinstance(made, ContainerWorkspace):
            judge_exposure(await exposure_of(made, self._site.runtime), self._site.runtime)
            self._is_confined = True
        return problem

    async def _on_run(self, place: int, command: str, stdin: bytes, time_limit_s: float | None) -> Any:
        return asdict(await self._places[place].run(command, stdin=stdin, time_limit_s=time_limit_s))

    async def _on_test(self, place: int, tests: Files | None, command: str, time_limit_s: float) -> Any:
        return asdict(await self._places[place].test(tests, command, time_limit_s))

    async def _on_close(self, place: int) -> None:
        if (task := self._last_use.pop(place, None)) is not None:
            await asyncio.wait([task])  # The task has finished, or has just been cancelled.
        if (found := self._places.pop(place, None)) is not None:
            await asyncio.to_thread(found.close)


async def _main() -> None:
    reader, writer = await asyncio.open_connection(sock=frames.connect())
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, writer.transport.abort)
    await _Server(writer).serve(reader)
    writer.close()


if __name__ == "__main__":
    asyncio.run(_main())

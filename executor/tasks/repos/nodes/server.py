"""The server process that hosts episodes' repository workspaces on one node.

It connects to the driver and listens on no port. When that connection closes or Slurm ends the job, it
removes all its workspaces and exits.
"""

import asyncio
import base64
import logging
import os
import signal
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any, Final

from executor.tasks.repos.containers import ContainerPlace
from executor.tasks.repos.nodes import wire
from executor.tasks.repos.runtime.exposure import exposure_of, judge_exposure
from executor.tasks.repos.workspace_factory import Site
from executor.tasks.repos.workspaces import Place
from executor.tasks.tools.private import hide_all
from executor.tasks.tools.slots import slots_by_cores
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
        self._places: dict[int, Place] = {}
        self._answering: dict[int, asyncio.Task[None]] = {}
        self._last_use: dict[int, asyncio.Task[None]] = {}

    async def serve(self, reader: asyncio.StreamReader) -> None:
        try:
            while (request := await wire.receive(reader)) is not None:
                self._dispatch(request)
        finally:
            for task in self._answering.values():
                task.cancel()
            await asyncio.gather(*self._answering.values(), return_exceptions=True)
            if self._site is not None:
                await self._site.close()

    def _dispatch(self, request: dict[str, Any]) -> None:
        number, method = request.pop("id"), request.pop("method")
        if method == "cancel":
            if number in self._answering:
                self._answering[number].cancel()
            return
        task = self._answering[number] = asyncio.create_task(self._respond(number, method, request))
        task.add_done_callback(lambda _: self._answering.pop(number))
        if "place" in request and method != "close":
            self._last_use[request["place"]] = task

    async def _respond(self, number: int, method: str, arguments: Mapping[str, Any]) -> None:
        try:
            answer = {"result": await getattr(self, f"_on_{method}")(**arguments)}
        except (UserError, OSError) as error:
            answer = {"error": str(error)}
        except Exception as error:  # Always respond, or the driver would keep waiting.
            logging.getLogger(__name__).exception("%s failed", method)
            answer = {"error": f"{type(error).__name__}: {error}"}
        wire.send(self._writer, {"id": number, **answer})

    async def _on_start(
        self,
        backend: str,
        container: dict[str, Any],
        sandbox: dict[str, Any],
        variables: dict[str, str],
        private: dict[str, str],
    ) -> int:
        """Set up the sandbox or container runtime, and return how many commands this node can run at once.

        `variables` are default environment variables. A value that the node already sets, such as TMPDIR, is
        kept. `private` has the driver's private paths.
        """
        for name, value in variables.items():
            os.environ.setdefault(name, value)
        hide_all(private)
        commands = ContainerCommands(**{key: tuple(words) for key, words in container.items()})
        limits: dict[str, Any] = sandbox | {
            "max_concurrent": _UNLIMITED,
            "folders": tuple(sandbox["folders"]),
        }
        self._site = Site(backend, commands, SandboxConfig(**limits))
        await self._site.isolation()
        return slots_by_cores()

    async def _on_fetch(self, image: str) -> None:
        assert self._site is not None
        if self._site.runtime is not None:
            await self._site.runtime.fetch(image)

    async def _on_open(self, place: int, image: str, repository: Any, tests: Any) -> str:
        assert self._site is not None
        made = self._site.place(image, wire.files_from(repository), wire.files_from(tests))
        self._places[place] = made
        problem = await made.open()
        # Nodes may be configured differently from the one that ran the checks.
        if not (problem or self._is_confined) and self._site.runtime and isinstance(made, ContainerPlace):
            judge_exposure(await exposure_of(made, self._site.runtime), self._site.runtime)
            self._is_confined = True
        return problem

    async def _on_run(self, place: int, command: str, stdin: str, time_limit_s: float | None) -> Any:
        given = base64.b64decode(stdin)
        return asdict(await self._places[place].run(command, stdin=given, time_limit_s=time_limit_s))

    async def _on_test(self, place: int, tests: Any, command: str, time_limit_s: float) -> Any:
        return asdict(await self._places[place].test(wire.files_from(tests), command, time_limit_s))

    async def _on_close(self, place: int) -> None:
        if (task := self._last_use.pop(place, None)) is not None:
            await asyncio.wait([task])  # The task has finished, or has just been cancelled.
        if (found := self._places.pop(place, None)) is not None:
            await asyncio.to_thread(found.close)


async def _main() -> None:
    address, port, secret = os.environ.pop(wire.DRIVER_VARIABLE).split()
    reader, writer = await asyncio.open_connection(address, int(port))
    writer.write(secret.encode())
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, writer.transport.abort)
    await _Server(writer).serve(reader)
    writer.close()


if __name__ == "__main__":
    asyncio.run(_main())

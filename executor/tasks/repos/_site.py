"""Makes the places of episodes on this machine: folders in the sandbox, or containers."""

import asyncio
import weakref

from executor.tasks.repos.containers import ContainerCommands, ContainerPlace, ContainerRuntime
from executor.tasks.repos.files import Files
from executor.tasks.repos.places import LocalPlace, Place
from executor.tasks.tools.sandbox import Sandbox, SandboxConfig
from executor.tasks.tools.workspace import Workspaces


class Site:
    """runtime: None for the backend `local`. It can be used again after `close`."""

    def __init__(self, backend: str, container: ContainerCommands, sandbox: SandboxConfig) -> None:
        self.runtime = None if backend == "local" else ContainerRuntime(backend, container, sandbox)
        self._sandbox = Sandbox(sandbox)
        self._workspaces = Workspaces()
        self._places: weakref.WeakSet[Place] = weakref.WeakSet()

    async def isolation(self) -> str:
        """Return what contains the commands. Raises UserError if the runtime does not work."""
        return await (self.runtime.preflight() if self.runtime else self._sandbox.isolation())

    def place(self, image: str, repository: Files | None, tests: Files | None) -> Place:
        """Return a place that is still to be opened. The arguments are those of a `RepairTask`."""
        if self.runtime is not None:
            place: Place = ContainerPlace(self.runtime, image)
        else:
            assert repository is not None
            hidden = (tests.folder,) if tests and tests.folder else ()
            place = LocalPlace(self._sandbox, self._workspaces.new(), repository, hidden)
        self._places.add(place)
        return place

    async def close(self) -> None:
        """Remove all places."""
        for place in list(self._places):
            await asyncio.to_thread(place.close)
        await asyncio.to_thread(self._workspaces.close)
        if self.runtime is not None:
            await self.runtime.close()
            self.runtime.reaper.close()

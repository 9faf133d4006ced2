"""Creation of episodes' repository workspaces on this machine, as sandboxed folders or containers."""

import asyncio
import weakref

from executor.tasks.repos.containers import ContainerRuntime, ContainerWorkspace
from executor.tasks.repos.tasks import Files
from executor.tasks.repos.workspaces import LocalWorkspace, RepoWorkspace
from executor.tasks.tools.sandbox import Sandbox
from executor.tasks.tools.workspace import Workspaces
from libra.config.tasks.coding import ContainerCommands
from libra.config.tasks.parts import SandboxConfig


class Site:
    """A factory for episodes' repository workspaces (`RepoWorkspace`) on this machine, reusable after `close`.

    Attributes:
        runtime: The container runtime, or None for the `local` backend.
    """

    def __init__(self, backend: str, container: ContainerCommands, sandbox: SandboxConfig) -> None:
        self.runtime = None if backend == "local" else ContainerRuntime(backend, container, sandbox)
        self._sandbox = Sandbox(sandbox)
        self._workspaces = Workspaces()
        self._places: weakref.WeakSet[RepoWorkspace] = weakref.WeakSet()

    async def isolation(self) -> str:
        """Return a description of the container runtime or sandbox that isolates commands.

        Raises:
            UserError: If the runtime does not work, or commands would run unconfined without `allow_unconfined`.
        """
        return await (self.runtime.preflight() if self.runtime else self._sandbox.isolation())

    def place(self, image: str, repository: Files | None, tests: Files | None) -> RepoWorkspace:
        """Create a workspace for a repair task's image, repository and hidden tests. The caller must open it."""
        if self.runtime is not None:
            place: RepoWorkspace = ContainerWorkspace(self.runtime, image)
        else:
            assert repository is not None
            place = LocalWorkspace(self._sandbox, self._workspaces, repository)
        self._places.add(place)
        return place

    async def close(self) -> None:
        """Remove all repository workspaces, and shut down the container runtime."""
        for place in list(self._places):
            await asyncio.to_thread(place.close)
        await asyncio.to_thread(self._workspaces.close)
        if self.runtime is not None:
            await self.runtime.close()
            self.runtime.reaper.close()

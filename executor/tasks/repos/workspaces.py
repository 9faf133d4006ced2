"""The interface of an episode's repository workspace, and its implementation as a sandboxed folder."""

import asyncio
import os
import shutil
import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from executor.tasks.repos.grading_copy import run_hidden_tests
from executor.tasks.repos.history import EMPTY, REPLACE_HISTORY, detach_histories
from executor.tasks.repos.tasks import Files
from executor.tasks.tools.result import EnvironmentFailed, ToolResult
from executor.tasks.tools.sandbox import Sandbox
from executor.tasks.tools.workspace import Workspaces
from libra.core.ids import ToolStatus

UNBUFFERED: Final = "export PYTHONUNBUFFERED=1; "
"""A prefix for agent commands that disables Python's buffering, so that a killed program's output is not
lost.

Hidden tests stay buffered, because their prints would otherwise break up unittest's lines.
"""
_RUN: Final = UNBUFFERED + 'cd repo && exec /bin/sh -c "$1"'
STARTED: Final = "[libra:started]"
"""A marker printed before a command, to distinguish a command that failed from one that never ran."""
_EXECUTE: Final = f"""echo '{STARTED}'; cd repo && exec /bin/sh -c "$1" """
_PREPARE_S: Final = 600.0
_FULL_DISK_BYTES: Final = 1 << 20
_VARIABLES: Final = {
    "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
    "PYTHONDONTWRITEBYTECODE": "1",
}


class RepoWorkspace(Protocol):
    """A workspace that contains one episode's repository and runs commands in it.

    A command has finished when `run` returns. Hidden tests run in another workspace, so commands from `run`
    never find them. Nothing remains once the workspace is closed or garbage-collected.
    """

    async def open(self) -> str:
        """Set up the repository in the workspace, and return an error message, or "" on success."""
        ...

    async def run(self, command: str, *, stdin: bytes = b"", time_limit_s: float | None = None) -> ToolResult:
        """Run a shell command in the repository's folder."""
        ...

    async def test(self, tests: Files | None, command: str, time_limit_s: float) -> ToolResult:
        """Run `command` on the hidden tests and the agent's changes, without those to the test runner's files.

        Args:
            tests: The hidden tests, or None for those that came with the container image.

        Raises:
            EnvironmentFailed: If the command could not be run.
        """
        ...

    def close(self) -> None:
        """Remove the workspace, which may be slow. Repeated calls are harmless."""
        ...


class LocalWorkspace:
    """An episode's workspace that is a copy of `repository` in its own sandboxed folder."""

    def __init__(self, sandbox: Sandbox, workspaces: Workspaces, repository: Files) -> None:
        self._sandbox = sandbox
        self._workspaces = workspaces
        self._workspace = workspaces.new()
        self._repository = repository

    async def open(self) -> str:
        """Copy the repository without its git history, and return an error message, or "" on success."""
        copy = asyncio.ensure_future(asyncio.to_thread(self._copy))
        try:
            has_history = await asyncio.shield(copy)
        # Wait for the thread, which would otherwise recreate the folder after its removal.
        except asyncio.CancelledError:
            await asyncio.gather(copy, return_exceptions=True)
            raise
        except OSError as error:  # `shutil.Error` contains a list and has no `strerror`.
            return f"the repository cannot be copied: {error.strerror or error}"
        if has_history:
            result = await self.run(EMPTY + REPLACE_HISTORY, time_limit_s=_PREPARE_S)
            if result.status is not ToolStatus.SUCCESS:
                return f"the repository's git history cannot be removed: {' '.join(result.payload.split())}"
        return ""

    def _copy(self) -> bool:
        """Copy the repository into the workspace, and return whether the copy has a git history."""
        self._repository.copy_to(self._workspace.path / "repo")
        return detach_histories(self._workspace.path / "repo")

    async def run(self, command: str, *, stdin: bytes = b"", time_limit_s: float | None = None) -> ToolResult:
        """Run a shell command in the repository's folder, inside the sandbox."""
        return await self._sandbox.run(
            ("/bin/sh", "-c", _RUN, "sh", command),
            stdin=stdin,
            time_limit_s=time_limit_s,
            folder=self._unlocked(),
            variables=_VARIABLES,
        )

    async def test(self, tests: Files | None, command: str, time_limit_s: float) -> ToolResult:
        """Run the hidden tests in a new workspace that gets the agent's changes, so the agent can continue here.

        This workspace is read-only meanwhile, so that the agent's code cannot copy the tests into it.
        """
        assert tests is not None
        archive = await asyncio.to_thread(tests.archive)
        graded = LocalWorkspace(self._sandbox, self._workspaces, self._repository)
        try:
            if problem := await graded.open():
                raise EnvironmentFailed(problem)
            beside = partial(graded._execute, readable=(str(self._unlocked()),))
            return await run_hidden_tests(self._execute, beside, archive, command, time_limit_s)
        finally:
            await asyncio.shield(asyncio.to_thread(graded.close))

    async def _execute(
        self, command: str, stdin: bytes, limit_s: float, shown_bytes: int, readable: Sequence[str] = ()
    ) -> ToolResult:
        folder = self._unlocked()
        result = await self._sandbox.run(
            ("/bin/sh", "-c", _EXECUTE, "sh", command),
            stdin=stdin,
            time_limit_s=limit_s,
            folder=folder,
            readable=readable,
            variables=_VARIABLES,
            output_limit_bytes=shown_bytes,
        )
        _, started, payload = result.payload.partition(f"{STARTED}\n")
        if not started:
            raise EnvironmentFailed(f"the sandbox did not start: {' '.join(result.payload.split())}")
        if result.exit_code and shutil.disk_usage(folder).free < _FULL_DISK_BYTES:
            raise EnvironmentFailed(f"{folder}: the disk is full; free it or set TMPDIR")
        return replace(result, payload=payload)

    def _unlocked(self) -> Path:
        """Return the workspace's folder with its permissions restored, which the agent may have changed."""
        try:
            self._workspace.path.chmod(0o700)
        except FileNotFoundError:  # An unconfined agent can even delete the folder.
            raise EnvironmentFailed(f"{self._workspace.path}: the episode's folder is gone") from None
        return self._workspace.path

    def close(self) -> None:
        """Remove the workspace's folder."""
        self._workspace.close()

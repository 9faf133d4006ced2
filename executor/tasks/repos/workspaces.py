"""The interface of an episode's repository workspace, and its implementation as a sandboxed folder."""

import asyncio
import os
import shutil
import sys
from pathlib import Path
from typing import Final, Protocol

from executor.tasks.repos.history import EMPTY, REPLACE_HISTORY, detach_histories
from executor.tasks.repos.tasks import Files
from executor.tasks.tools.result import EnvironmentFailed, ToolResult
from executor.tasks.tools.sandbox import Sandbox
from executor.tasks.tools.workspace import Workspace, remove_tree
from libra.core.ids import ToolStatus

TESTS_OUTPUT_BYTES: Final = 1 << 22
"""The output limit for hidden tests. It is large because the output is never shown and the summary comes last."""
UNBUFFERED: Final = "export PYTHONUNBUFFERED=1; "
"""A prefix for agent commands that disables Python's buffering, so that a killed program's output is not
lost.

Hidden tests stay buffered, because their prints would otherwise break up unittest's lines.
"""
_RUN: Final = UNBUFFERED + 'cd repo && exec /bin/sh -c "$1"'
STARTED: Final = "[libra:started]"
"""A marker printed before a command, to distinguish a command that failed from one that never ran."""
_TEST: Final = f"""echo '{STARTED}'; cp -a "$0/." . && cd repo && tar -xz && exec /bin/sh -c "$1" """
_PREPARE_S: Final = 600.0
_FULL_DISK_BYTES: Final = 1 << 20
_VARIABLES: Final = {
    "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
    "PYTHONDONTWRITEBYTECODE": "1",
}


class RepoWorkspace(Protocol):
    """A workspace that contains one episode's repository and runs commands in it.

    A command has finished when `run` returns. Hidden tests are present only while `test` runs them, so
    commands from `run` do not find them. Nothing remains once the workspace is closed or garbage-collected.
    """

    async def open(self) -> str:
        """Set up the repository in the workspace, and return an error message, or "" on success."""
        ...

    async def run(self, command: str, *, stdin: bytes = b"", time_limit_s: float | None = None) -> ToolResult:
        """Run a shell command in the repository's folder."""
        ...

    async def test(self, tests: Files | None, command: str, time_limit_s: float) -> ToolResult:
        """Run `command` with the hidden tests added to the repository's files.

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

    def __init__(self, sandbox: Sandbox, workspace: Workspace, repository: Files) -> None:
        self._sandbox = sandbox
        self._workspace = workspace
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
        """Run the hidden tests in a temporary copy of the workspace, so the agent can continue in the original.

        The original is read-only meanwhile, so that the agent's code cannot copy the tests into it.
        """
        assert tests is not None
        archive = await asyncio.to_thread(tests.archive)
        original = self._unlocked()
        graded = original.with_name(f"{original.name}-graded")
        try:
            graded.mkdir()
            result = await self._sandbox.run(
                ("/bin/sh", "-c", _TEST, str(original), command),
                stdin=archive,
                time_limit_s=time_limit_s,
                folder=graded,
                readable=(str(original),),
                variables=_VARIABLES,
                output_limit_bytes=TESTS_OUTPUT_BYTES,
            )
            if STARTED not in result.payload:
                raise EnvironmentFailed(f"the sandbox did not start: {' '.join(result.payload.split())}")
            if result.exit_code and shutil.disk_usage(original).free < _FULL_DISK_BYTES:
                raise EnvironmentFailed(f"{original}: the disk is full; free it or set TMPDIR")
            return result
        finally:
            await asyncio.shield(asyncio.to_thread(remove_tree, graded))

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

"""Where the repository of one episode lies, and where commands run in it: a folder of this machine, in the sandbox.

Guarantees of a place: a command is over when `run` returns; hidden tests are there only while `test` runs them, and
never where the agent could read them; nothing is left when the place is closed or nobody holds it any more.
"""

import asyncio
import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Protocol

from executor.tasks.repos.files import Files
from executor.tasks.tools.result import EnvironmentFailed, ToolResult
from executor.tasks.tools.sandbox import Sandbox
from executor.tasks.tools.workspace import Workspace, remove_tree

TESTS_OUTPUT_BYTES: Final = 1 << 22
"""Of hidden tests: nobody is shown it, and the summary stands at its end."""
UNBUFFERED: Final = "export PYTHONUNBUFFERED=1; "
"""Precedes an agent's command, so that a program which is killed has sent what it printed. Hidden tests stay
buffered, because their prints would otherwise break up unittest's lines."""
_RUN: Final = UNBUFFERED + 'cd repo && exec /bin/sh -c "$1"'
STARTED: Final = "[libra:started]"
"""Printed before a command, which tells a command that failed from one that was never run."""
_TEST: Final = (
    f"echo '{STARTED}'; rm -rf graded && cp -a repo graded && cd graded && tar -xz && exec /bin/sh -c \"$1\""
)
_FULL_DISK_BYTES: Final = 1 << 20
_VARIABLES: Final = {
    "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
    "PYTHONDONTWRITEBYTECODE": "1",
}


class Place(Protocol):
    """See the module."""

    async def open(self) -> str:
        """Put the repository there. Returns what is wrong, empty where nothing is."""
        ...

    async def run(self, command: str, *, stdin: bytes = b"", time_limit_s: float | None = None) -> ToolResult:
        """Run a shell command in the repository's folder."""
        ...

    async def test(self, tests: Files | None, command: str, time_limit_s: float) -> ToolResult:
        """Run `command` with the hidden tests beside the repository's files. None: those that came with the place.

        Raises EnvironmentFailed if it could not be run.
        """
        ...

    def close(self) -> None:
        """Remove it; harmless a second time. May take a while."""
        ...


class LocalPlace:
    """A copy of `repository` in a folder of its own. hidden: where its hidden tests lie on this machine."""

    def __init__(
        self, sandbox: Sandbox, workspace: Workspace, repository: Files, hidden: Sequence[Path] = ()
    ) -> None:
        self._sandbox = sandbox
        self._workspace = workspace
        self._repository = repository
        self._hidden = hidden

    async def open(self) -> str:
        """See `Place`."""
        copy = asyncio.ensure_future(
            asyncio.to_thread(self._repository.copy_to, self._workspace.path / "repo")
        )
        try:
            await asyncio.shield(copy)
        except asyncio.CancelledError:  # The thread would go on, and make the folder again after its removal.
            await asyncio.gather(copy, return_exceptions=True)
            raise
        except OSError as error:  # shutil's own kind holds a list
            return f"the repository cannot be copied: {error.strerror or error}"
        return ""

    async def run(self, command: str, *, stdin: bytes = b"", time_limit_s: float | None = None) -> ToolResult:
        """See `Place`."""
        return await self._run(_RUN, command, stdin, time_limit_s, None)

    async def test(self, tests: Files | None, command: str, time_limit_s: float) -> ToolResult:
        """See `Place`: they run in a copy, so the agent may go on in its own."""
        assert tests is not None
        archive = await asyncio.to_thread(tests.archive)
        try:
            result = await self._run(_TEST, command, archive, time_limit_s, TESTS_OUTPUT_BYTES)
            if STARTED not in result.payload:
                raise EnvironmentFailed(f"the sandbox did not start: {' '.join(result.payload.split())}")
            if result.exit_code and shutil.disk_usage(self._workspace.path).free < _FULL_DISK_BYTES:
                raise EnvironmentFailed(f"{self._workspace.path}: the disk is full; free it or set TMPDIR")
            return result
        finally:
            await asyncio.shield(asyncio.to_thread(remove_tree, self._workspace.path / "graded"))

    async def _run(
        self,
        script: str,
        command: str,
        stdin: bytes,
        time_limit_s: float | None,
        output_limit_bytes: int | None,
    ) -> ToolResult:
        try:
            self._workspace.path.chmod(0o700)  # An agent could lock the hidden tests out of its folder.
        except FileNotFoundError:  # Without a mount namespace, it can even delete that folder.
            raise EnvironmentFailed(f"{self._workspace.path}: the episode's folder is gone") from None
        return await self._sandbox.run(
            ("/bin/sh", "-c", script, "sh", command),
            stdin=stdin,
            time_limit_s=time_limit_s,
            folder=self._workspace.path,
            hidden=self._hidden,
            variables=_VARIABLES,
            output_limit_bytes=output_limit_bytes,
        )

    def close(self) -> None:
        """See `Place`."""
        self._workspace.close()

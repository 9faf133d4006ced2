"""Grading of an episode's repository, distinguishing damage by the agent from infrastructure faults."""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeAlias

from executor.tasks.environments.endings import graded
from executor.tasks.repos.nodes.link import ServerEnded
from executor.tasks.repos.outcomes import credit, read_outcomes
from executor.tasks.repos.startup_check import have_started, last_words, wait_for_the_repair
from executor.tasks.repos.tasks import RepairTask
from executor.tasks.repos.workspaces import Place
from executor.tasks.tools.queueing import queued
from executor.tasks.tools.result import EnvironmentFailed, ToolResult
from libra.core.ids import Ending, ToolStatus

_Step: TypeAlias = Callable[[Place], Awaitable[ToolResult]]
_KILLED: Final = 128 + signal.SIGKILL
_SHUTDOWN_S: Final = 1.0
"""The time allowed for a container to exit, in case a replayed command shut it down."""


class NoVerdictError(EnvironmentFailed):
    """The error for a task whose hidden tests cannot run."""


class BrokenByAgentError(Exception):
    """The error for a container or folder that the agent's commands have made unusable."""


class Grader:
    """A runner for an episode's commands and hidden tests.

    If the workspace (container or folder) stops working, the commands are replayed in a fresh one to find the
    cause. `run` and `grade` then raise `BrokenByAgentError` if the agent is at fault, and `EnvironmentFailed`
    otherwise.

    Args:
        open_place: Opens a new workspace with the unmodified repository.
    """

    def __init__(
        self,
        repair: RepairTask,
        open_place: Callable[[], Awaitable[Place]],
        *,
        time_limit_s: float,
        partial_credit: bool,
    ) -> None:
        self._repair, self._open_place = repair, open_place
        self._time_limit_s, self._partial_credit = time_limit_s, partial_credit
        self._steps: list[_Step] = []

    async def run(self, place: Place, command: str, stdin: bytes, time_limit_s: float) -> ToolResult:
        """Run one of the agent's commands."""
        return await self._run_step(place, lambda on: on.run(command, stdin=stdin, time_limit_s=time_limit_s))

    async def grade(self, place: Place) -> tuple[float, ToolResult]:
        """Run the hidden tests, and return the reward and the test output.

        If they time out or report none of the expected tests, they are rerun on an unmodified repository, to
        tell whether the agent's edits are to blame.

        Raises:
            NoVerdictError: If the rerun also reports none of the expected tests, and either both runs time
                out or neither does. It is not raised if the rerun merely fails to import a name that the
                agent was supposed to add.
        """
        result, expected = await self._run_step(place, self._test), self._repair.expected
        reward = credit(read_outcomes(result.payload), expected, partial=self._partial_credit)
        is_late = result.status is ToolStatus.TIMEOUT
        if not is_late and have_started(result.payload, expected):
            return reward, result
        # The result is not cached, because the machine may have failed since the last episode.
        async with self._spare_workspace() as spare:
            untouched = await self._test(spare)
        # The spare workspace may have revealed that this workspace's node is broken.
        await self._run_step(place, _probe)
        # If tests report results before hanging, an infinite loop may be the bug that the agent had to fix.
        if (
            is_late
            and untouched.status is ToolStatus.TIMEOUT
            and not have_started(untouched.payload, expected)
        ):
            raise NoVerdictError(
                f"the hidden tests report nothing within tests_time_limit_s, {self._time_limit_s:g} s, even on "
                "the untouched repository; raise that limit, or check hidden_test_command"
            )
        if is_late:
            return graded(reward, Ending.GRADER_TIMEOUT), result
        if untouched.status is ToolStatus.TIMEOUT or have_started(untouched.payload, expected):
            return graded(reward, Ending.BROKE_GRADER), result
        if wait_for_the_repair(untouched.payload):
            return reward, result
        raise NoVerdictError(
            "the hidden tests report none of the expected tests, even on the untouched repository, so check "
            f"hidden_test_command and what it needs; they said: {last_words(untouched.payload)}"
        )

    async def _test(self, place: Place) -> ToolResult:
        """Run the hidden tests, retrying once if they are killed (another process may have exhausted memory)."""
        test = partial(place.test, self._repair.tests, self._repair.hidden_test_command, self._time_limit_s)
        result = await test()
        return await test() if result.exit_code == _KILLED else result

    async def _run_step(self, place: Place, step: _Step) -> ToolResult:
        self._steps.append(step)
        try:
            return await step(place)
        except ServerEnded:
            raise
        except EnvironmentFailed as error:
            await asyncio.shield(asyncio.to_thread(place.close))  # It may have filled the disk.
            if await self._is_agents_fault():
                raise BrokenByAgentError(str(error)) from error
            raise

    async def _is_agents_fault(self) -> bool:
        """Return whether a new workspace works without the agent's commands, and breaks again with them."""
        only_tests = [self._test] if self._test in self._steps else []
        try:
            with queued():
                return not await self._breaks(only_tests) and await self._breaks(self._steps)
        except EnvironmentFailed:  # The machine cannot even run the replay.
            return False

    async def _breaks(self, steps: Sequence[_Step]) -> bool:
        """Return whether replaying the commands in `steps` breaks a fresh workspace (container or folder).

        Raises:
            EnvironmentFailed: If no workspace can be opened.
        """
        async with self._spare_workspace() as place:
            try:
                for step in steps:
                    await step(place)
                await asyncio.sleep(_SHUTDOWN_S if steps else 0)
                await _probe(place)
            except ServerEnded:
                raise
            except EnvironmentFailed:
                return True
        return False

    @contextlib.asynccontextmanager
    async def _spare_workspace(self) -> AsyncIterator[Place]:
        place = await self._open_place()
        try:
            yield place
        finally:
            await asyncio.shield(asyncio.to_thread(place.close))


async def _probe(place: Place) -> ToolResult:
    return await place.run("true")

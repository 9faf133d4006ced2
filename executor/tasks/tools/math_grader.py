"""Grading of math answers in worker processes that run `executor.tasks.tools.math_program`."""

import importlib.util
import signal
import sys
from pathlib import Path
from typing import Final

from executor.tasks.tools import math_program
from executor.tasks.tools.queueing import Slots
from executor.tasks.tools.sandbox import ONE_THREAD
from executor.tasks.workers.channel import WorkerLost
from executor.tasks.workers.pool import StartFailed, WorkerPool, WorkerSpec
from libra.config.tasks.parts import GraderConfig
from libra.core.errors import UserError

MAX_ANSWER_CHARACTERS: Final = 1000
"""The maximum length of an answer. Longer ones are graded as wrong."""
_WALL_PER_CPU: Final = 30
"""The wall-clock timeout as a multiple of the CPU limit. It is a backstop: workers enforce the CPU limit
themselves.
"""
_START_LIMIT_S: Final = 120.0
_KILLED: Final = (-signal.SIGKILL, -signal.SIGTERM)
"""Exit statuses of an external kill, such as by the OOM killer. The answer is not at fault, so it is retried once."""


class MathGrader:
    """Grades math answers with math-verify in worker processes. Raises UserError if it is not installed."""

    def __init__(self, config: GraderConfig) -> None:
        if importlib.util.find_spec("math_verify") is None:
            raise UserError(
                "mathematical answers are graded by math-verify; install it: pip install math-verify"
            )
        # -P keeps the script's folder off `sys.path`, because it has modules with common names.
        argv = (sys.executable, "-P", "-B", str(Path(math_program.__file__).resolve()))
        self._time_limit_s = config.time_limit_s
        self._slots = Slots(config.max_programs)
        self._workers = WorkerPool(
            WorkerSpec(argv, (), "importing math-verify", _START_LIMIT_S, ONE_THREAD, is_quiet=True)
        )

    async def is_equal(self, said: str | None, meant: str) -> bool | None:
        """Return whether the model's answer `said` matches the reference answer `meant`.

        A missing, empty or overlong answer is wrong. If grading does not finish, the result is None, which is
        also falsy.

        Raises:
            UserError: If the grader cannot run.
        """
        if said is None or not said.strip() or len(said) > MAX_ANSWER_CHARACTERS:
            return False
        # `str` drops any subclass, which the worker may be unable to unpickle.
        request = (str(said), str(meant), self._time_limit_s)
        async with self._slots:
            for _ in range(2):
                try:
                    return await self._workers.ask(request, self._time_limit_s * _WALL_PER_CPU)
                except TimeoutError:
                    return None
                except WorkerLost as error:
                    if error.status not in _KILLED:
                        return None
                except StartFailed as error:
                    raise UserError(
                        f"{error}; try it by hand: {sys.executable} -c 'import math_verify'"
                    ) from None
        raise UserError("the math grader was killed twice; check the machine's memory")

    async def check(self) -> None:
        """Grade a known-correct answer as a self-test, raising UserError if that fails."""
        if not await self.is_equal(r"\frac{1}{2}", "0.5"):
            raise UserError(
                "math-verify does not grade 1/2 as 0.5; reinstall it: pip install --upgrade math-verify"
            )

    async def close(self) -> None:
        """Stop the grader processes."""
        await self._workers.close()

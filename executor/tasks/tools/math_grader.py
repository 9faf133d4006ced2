"""Grading of math answers in worker processes that run `executor.tasks.tools.math_program`."""

import importlib.util
import json
import sys
from pathlib import Path
from typing import Final

from executor.tasks.tools import math_program
from executor.tasks.tools.line_programs import LinePrograms
from libra.config.tasks.parts import GraderConfig
from libra.core.errors import UserError

MAX_ANSWER_CHARACTERS: Final = 1000
"""The maximum length of an answer. Longer ones are graded as wrong."""
_WALL_PER_CPU: Final = 30
"""The wall-clock timeout as a multiple of the CPU limit. It is a backstop: workers enforce the CPU limit
themselves.
"""


class MathGrader:
    """Grades math answers with math-verify in worker processes. Raises UserError if it is not installed."""

    def __init__(self, config: GraderConfig) -> None:
        if importlib.util.find_spec("math_verify") is None:
            raise UserError(
                "mathematical answers are graded by math-verify; install it: pip install math-verify"
            )
        # -P keeps the script's folder off `sys.path`, because it has modules with common names.
        argv = (
            sys.executable,
            "-P",
            "-B",
            str(Path(math_program.__file__).resolve()),
            str(config.time_limit_s),
        )
        limit_s = config.time_limit_s * _WALL_PER_CPU
        self._programs = LinePrograms(argv, time_limit_s=limit_s, max_programs=config.max_programs)

    async def is_equal(self, said: str | None, meant: str) -> bool | None:
        """Return whether the model's answer `said` matches the reference answer `meant`.

        A missing, empty or overlong answer is wrong. If grading does not finish, the result is None, which is
        also falsy.

        Raises:
            UserError: If the grader cannot run.
        """
        if said is None or not said.strip() or len(said) > MAX_ANSWER_CHARACTERS:
            return False
        answer = await self._programs.ask(json.dumps({"said": said, "meant": meant}))
        return None if answer is None else answer == "1"

    async def check(self) -> None:
        """Grade a known-correct answer as a self-test, raising UserError if that fails."""
        if not await self.is_equal(r"\frac{1}{2}", "0.5"):
            raise UserError(
                "math-verify does not grade 1/2 as 0.5; reinstall it: pip install --upgrade math-verify"
            )

    async def close(self) -> None:
        """Stop the grader processes."""
        await self._programs.close()

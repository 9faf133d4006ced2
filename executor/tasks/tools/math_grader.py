"""Grades mathematical answers in processes of their own: see `executor.tasks.tools.math_program`."""

import importlib.util
import json
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from executor.tasks.tools import math_program
from executor.tasks.tools.line_programs import LinePrograms
from libra.core.errors import UserError

MAX_ANSWER_CHARACTERS: Final = 1000
"""Longer ones are no answers."""
_WALL_PER_CPU: Final = 30
"""The program ends itself at its limit of CPU time; it is ended from here only where it cannot."""


@dataclass(frozen=True, slots=True)
class GraderConfig:
    """Limits of the mathematics grader."""

    time_limit_s: int = 5
    """CPU time limit per answer; an answer that exceeds it is wrong."""
    max_programs: int = 2
    """Maximum grader processes."""

    def __post_init__(self) -> None:
        for name in ("time_limit_s", "max_programs"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, got {getattr(self, name)}")


class MathGrader:
    """See the module. Raises UserError where math-verify is not installed."""

    def __init__(self, config: GraderConfig) -> None:
        if importlib.util.find_spec("math_verify") is None:
            raise UserError(
                "mathematical answers are graded by math-verify; install it: pip install math-verify"
            )
        # -P: the program's own folder is no place to import from, it has modules with common names.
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
        """Whether an answer is right; None, an empty one and a very long one are not.

        Returns None, which is false too, if the grader did not finish this answer. Raises UserError if it cannot run.
        """
        if said is None or not said.strip() or len(said) > MAX_ANSWER_CHARACTERS:
            return False
        answer = await self._programs.ask(json.dumps({"said": said, "meant": meant}))
        return None if answer is None else answer == "1"

    async def check(self) -> None:
        """Grade something. Raises UserError where that does not work."""
        if not await self.is_equal(r"\frac{1}{2}", "0.5"):
            raise UserError(
                "math-verify does not grade 1/2 as 0.5; reinstall it: pip install --upgrade math-verify"
            )

    async def close(self) -> None:
        """End the processes."""
        await self._programs.close()

"""A ticket desk: an environment whose tool has effects, and whose judge is a service that counts its calls.

A run hashes this module and its imports, so it imports no test code.
"""

import asyncio
import random
from collections import Counter
from dataclasses import dataclass

from executor import End, Observation, Task, ToolCall, ToolResult, TurnRules
from libra.api import ToolStatus


class StatusError(Exception):
    """An HTTP error as clients raise it."""

    def __init__(self, status, text="the service is broken"):
        super().__init__(f"{status}: {text}")
        self.status = status


@dataclass(frozen=True)
class DeskConfig:
    """The settings of `Desk`.

    Attributes:
        down, down_s: The service, `tool` or `judge`, that answers with `status` during this time.
        judge_failure_rate: The fraction of the judge's calls that fail whatever the answer is.
        judges_only_right: Whether wrong answers are scored without the judge.
        is_repeatable: Whether the judge accepts an answer that it has scored before.
    """

    subject: str = "Fault"
    down: str = ""
    down_s: tuple[float, ...] = (0, 0)
    status: int = 500
    judge_failure_rate: float = 0.0
    judges_only_right: bool = False
    is_repeatable: bool = True


class Desk:
    """An answer is a verb and a unique number. `file` and `spill` call the tool, which raises after a `spill`."""

    turn_rules = TurnRules()

    def __init__(self, config: DeskConfig):
        self.config, self.tasks = config, [Task(i, f"{config.subject} {i}?") for i in range(2000)]
        self.filed, self.judged, self._scored = Counter(), Counter(), set()
        self._luck, self._zero_s = random.Random(1), None

    def reset(self, task, rng):
        return _Visit(self, task)

    async def use(self, service):
        loop = asyncio.get_running_loop()
        self._zero_s = loop.time() if self._zero_s is None else self._zero_s
        await asyncio.sleep(self._luck.uniform(0.1, 1))
        first_s, last_s = self.config.down_s
        is_down = service == self.config.down and first_s <= loop.time() - self._zero_s < last_s
        if is_down or (service == "judge" and self._luck.random() < self.config.judge_failure_rate):
            raise StatusError(self.config.status)

    async def judge(self, answer):
        if answer.startswith("wrong") and self.config.judges_only_right:
            return 0.0
        self.judged[answer] += 1
        await self.use("judge")
        if answer.startswith("garble"):
            raise ValueError("the judge cannot read this")
        if answer in self._scored and not self.config.is_repeatable:
            raise ValueError("409: this ticket exists")
        self._scored.add(answer)
        return float(not answer.startswith("wrong"))


class _Visit:
    def __init__(self, desk, task):
        self._desk, self._answer = desk, ""
        self.first_prompt = Observation(text=task.text)

    def step(self, turn_text, turn_token_ids):
        is_first, self._answer = not self._answer, self._answer or turn_text
        if is_first and turn_text.startswith(("file", "spill")):
            return ToolCall("file", self._file)
        return End(score=lambda: self._desk.judge(self._answer))

    async def _file(self):
        self._desk.filed[self._answer] += 1
        await self._desk.use("tool")
        if self._answer.startswith("spill"):
            raise ConnectionResetError("the ticket was filed, but the reply was lost")
        return ToolResult(ToolStatus.SUCCESS, " filed ", 0.0)

    def observe(self, result):
        return Observation(text=result.payload)

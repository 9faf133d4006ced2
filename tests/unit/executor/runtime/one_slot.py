"""An environment whose episodes compete for one slot.

A run hashes this module and all test code that it imports, so it imports none.
"""

import asyncio
from dataclasses import dataclass

from executor.tasks.environments.base import End, Observation, Task, ToolCall, TurnRules
from executor.tasks.tools.queueing import Slots
from executor.tasks.tools.result import ToolResult
from libra.core.ids import ToolStatus

WORK_S = 0.02


@dataclass(frozen=True)
class OneSlotConfig:
    seed: int = 0


class OneSlot:
    """Each episode's start, call and reward take the environment's only slot."""

    turn_rules = TurnRules()

    def __init__(self, config: OneSlotConfig):
        self.tasks = [Task(i, f"{i}?", meta={"data_source": "ab"[i % 2]}) for i in range(8)]
        self.slot = Slots(1)

    def reset(self, task, rng):
        return Episode(Observation(text=task.text), self.slot)


@dataclass
class Episode:
    first_prompt: Observation
    slot: Slots
    has_called: bool = False

    async def work(self, result):
        async with self.slot:
            return await asyncio.sleep(WORK_S, result)

    async def start_sandbox(self):
        await self.work(None)

    def step(self, turn_text, turn_token_ids):
        if self.has_called:
            return End(score=lambda: self.work(float(turn_token_ids[0])))
        self.has_called = True
        return ToolCall("work", lambda: self.work(ToolResult(ToolStatus.SUCCESS, "x", 0.0)))

    def observe(self, result):
        return Observation(text=result.payload)

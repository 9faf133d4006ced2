"""An environment whose tools and reward can be slowed down.

A run hashes this module and all test code that it imports, so it imports none.
"""

import asyncio
import random
from dataclasses import dataclass

from executor.tasks.environments.base import End, Observation, Task, ToolCall, TurnRules
from executor.tasks.tools.result import ToolResult
from libra.core.ids import ToolStatus


@dataclass(frozen=True)
class ErrandsConfig:
    seed: int = 0


class Errands:
    """Three turns around two tools, and a judge. Their times scatter, and `factors` stretches them."""

    turn_rules = TurnRules(max_tokens=5)
    factors: dict[str, float]

    def __init__(self, config: ErrandsConfig):
        self.tasks = [Task(i, f"errand {i}") for i in range(100)]
        self.random = random.Random(config.seed)

    def reset(self, task, rng):
        return Errand(self, task)

    async def wait(self, name):
        await asyncio.sleep(self.factors.get(name, 1) * self.random.choice([0.1, 0.2, 0.2, 0.3, 0.7]))


class Errand:
    def __init__(self, errands, task):
        self.first_prompt, self.errands, self.tools = (
            Observation(text=task.text),
            errands,
            ["shell", "search"],
        )

    def step(self, text, token_ids):
        if not self.tools:
            return End(score=self.judge)
        name = self.tools.pop()
        return ToolCall(name, lambda: self.call(name))

    async def call(self, name):
        await self.errands.wait(f"the tool {name}")
        return ToolResult(ToolStatus.SUCCESS, "ok", 0.0)

    async def judge(self):
        await self.errands.wait("the reward")
        return self.errands.random.random()

    def observe(self, result):
        return Observation(text=result.payload)

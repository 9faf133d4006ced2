"""An environment that counts its open sandboxes.

A run hashes this module and all test code that it imports, so it imports none.
"""

import asyncio
from dataclasses import dataclass
from typing import ClassVar

from executor.tasks.environments.base import End, Observation, Task, TurnRules
from executor.tasks.tools.result import EnvironmentFailed


@dataclass(frozen=True)
class SandboxesConfig:
    broken_task: int = -1
    long_task: int = -1
    task_seed: int = 0


class Sandboxes:
    """Each episode holds a sandbox from the beginning of its `reset` to the end of its slow `close`."""

    turn_rules = TurnRules(max_tokens=2)
    live: ClassVar[list[int]] = [0]

    def __init__(self, config: SandboxesConfig):
        self.config = config
        self.tasks = [
            Task(i, f"task {config.task_seed} {i}: " * (20 if i == config.long_task else 1))
            for i in range(20)
        ]

    async def reset(self, task, rng):
        self.live.append(self.live[-1] + 1)
        try:
            await asyncio.sleep(0.02 * rng.random())
            if task.prompt_id == self.config.broken_task:
                raise EnvironmentFailed("no such image")
        except BaseException:
            self.live.append(self.live[-1] - 1)
            raise
        return Sandbox(task, rng.random())


class Sandbox:
    def __init__(self, task, reward):
        self.first_prompt, self.reward = Observation(text=task.text), reward

    def step(self, turn_text, turn_token_ids):
        return End(self.reward)

    async def close(self):
        await asyncio.sleep(0.03)
        Sandboxes.live.append(Sandboxes.live[-1] - 1)

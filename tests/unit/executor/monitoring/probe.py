"""An environment whose reward shows which weights played an episode.

A run hashes this module and all test code that it imports, so it imports none.
"""

import asyncio
from dataclasses import dataclass

from executor.tasks.environments.base import End, Observation, Task, ToolCall, TurnRules
from executor.tasks.tools.result import ToolResult
from libra.core.ids import ToolStatus


@dataclass(frozen=True)
class ProbeConfig:
    split: str = "train"


class Probe:
    """Two turns around a tool. The reward is the mean token / 8, and the engines emit their version as token."""

    turn_rules = TurnRules(max_tokens=2)

    def __init__(self, config: ProbeConfig):
        self.tasks = [Task(i, f"{config.split} {i}") for i in range(20)]

    def reset(self, task, rng):
        return ProbeEpisode(task)

    @staticmethod
    async def in_held_out_tool(version):
        await asyncio.sleep(0.02)  # Much longer than a train step.


class ProbeEpisode:
    def __init__(self, task):
        self.first_prompt = Observation(text=task.text)
        self.tokens = []

    def step(self, text, token_ids):
        self.tokens += token_ids
        return End(sum(self.tokens) / 4 / 8) if len(self.tokens) == 4 else ToolCall("wait", self.call)

    async def call(self):
        if self.first_prompt.text.startswith("test"):
            await Probe.in_held_out_tool(self.tokens[0])
        return ToolResult(ToolStatus.SUCCESS, "ok", 0.0)

    def observe(self, result):
        return Observation(text=result.payload)

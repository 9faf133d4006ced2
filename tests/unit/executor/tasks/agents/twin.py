"""A native environment that behaves like an outside agent.

A run hashes this module and all test code that it imports, so it imports none.
"""

import time
from dataclasses import dataclass

from executor.tasks.environments.base import End, Message, Observation, Task, ToolCall, TurnRules
from executor.tasks.tools.result import ToolResult
from libra.core.ids import ToolStatus


@dataclass(frozen=True)
class TwinConfig:
    block_s: float = 0


class Twin:
    """`use_tools` as a native environment. With `block_s`, the `step` of its first episode blocks."""

    turn_rules = TurnRules()

    def __init__(self, config: TwinConfig):
        self.block_s, self.tasks = config.block_s, [Task(0, "a")]

    def reset(self, task, rng):
        episode, self.block_s = TwinEpisode(self.block_s), 0
        return episode


class TwinEpisode:
    first_prompt = Observation((Message("user", "call call"),))

    def __init__(self, block_s):
        self.block_s = block_s
        self.results = ["<returncode>0</returncode> call", "<returncode>1</returncode> call"]

    def step(self, text, token_ids):
        try:
            time.sleep(self.block_s)
        except Exception:
            time.sleep(self.block_s)
        result = ToolResult(ToolStatus.SUCCESS, self.results.pop(0), 0) if self.results else None
        return ToolCall("shell", lambda: result) if result else End(1.0)

    def observe(self, result):
        return Observation((Message("tool", result.payload),))

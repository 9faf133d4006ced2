"""One quiz as an environment, a reward function, a group's reward function and an agent.

The model's answer says what happens. A run hashes this module and its imports, so it imports no test code.
"""

import asyncio
import json
import math
import os
import signal
import sys
import time
import urllib.request
from dataclasses import dataclass
from pathlib import Path

from executor.tasks.environments.base import End, Observation, Task, ToolCall, TurnRules
from executor.tasks.tools.result import EnvironmentFailed, ToolResult
from libra.core.ids import ToolStatus

IN_ANY_CODE = ("raises", "runs out of memory", "lacks a file", "gives nan", "exits")
IN_A_PROCESS = (*IN_ANY_CODE, "kills its process")


def judge(answer):
    """Return the reward that an answer such as `-1.5` names, or fail as it says."""
    match answer.split(",")[0]:
        case "runs out of memory":
            raise MemoryError
        case "lacks a file":
            Path("no such file").read_text()
        case "gives nan":
            return math.nan
        case "exits":
            sys.exit(3)
        case "kills its process":
            os.kill(os.getpid(), signal.SIGKILL)
        case "hangs":
            time.sleep(1000)
        case "drops its connection":
            raise ConnectionResetError
        case "is not the model's fault":
            raise EnvironmentFailed("the task is broken")
    return float(answer)


def use_service(row):
    """Fail while the file `down` in the row's folder names a time in the future. `begins` starts that outage."""
    down, begins = Path(row["folder"], "down"), Path(row["folder"], "begins")
    if begins.exists() and not down.exists():
        Path(row["folder"], new := f"down-{os.getpid()}").write_text(
            str(time.time() + float(begins.read_text()))
        )
        Path(row["folder"], new).rename(down)
    if down.exists() and time.time() < float(down.read_text()):
        raise RuntimeError("the judge is down") if row.get("is_vague") else ConnectionRefusedError()


def reward(response, row):
    use_service(row)
    return judge(response)


def group_reward(completions, folder, **columns):
    use_service({"folder": folder[0]} | {key: columns[key][0] for key in columns.keys() & {"is_vague"}})
    return [judge(each) for each in completions]


def agent(row, base_url, api_key):
    """Ask twice, use the service in between, and judge the first answer."""
    messages = []
    for question in (row["prompt"], "Sure?"):
        messages.append({"role": "user", "content": question})
        body, key = json.dumps({"messages": messages}).encode(), {"Authorization": f"Bearer {api_key}"}
        with urllib.request.urlopen(
            urllib.request.Request(f"{base_url}/chat/completions", body, key)
        ) as response:
            messages.append(json.load(response)["choices"][0]["message"])
        use_service(row)
    return judge(messages[1]["content"])


@dataclass(frozen=True)
class QuizConfig:
    """fails_in: the call that judges the answer. down: the call that fails from `down_s[0]` to `down_s[1]`."""

    fails_in: str = "score"
    down: str = ""
    down_s: tuple[float, ...] = (0, 0)
    error: str = "ConnectionRefusedError"
    sources: tuple[str, ...] = ("a",)
    flood_characters: int = 10**7
    task_seed: int = 0


class Quiz:
    """An episode answers, calls a tool that takes a second, and ends after its second turn."""

    turn_rules = TurnRules()

    def __init__(self, config: QuizConfig):
        self.config, self._zero_s = config, None
        sources = config.sources * 40
        self.tasks = [
            Task(i, f"{config.task_seed}.{i}?", meta={"data_source": sources[i]}) for i in range(40)
        ]

    def reset(self, task, rng):
        self.use("reset")
        return _QuizEpisode(self, task)

    def use(self, call):
        first_s, last_s = self.config.down_s
        if call == self.config.down and first_s <= self._now_s() < last_s:
            kinds = ConnectionRefusedError, EnvironmentFailed, RuntimeError
            raise next(each for each in kinds if each.__name__ == self.config.error)("the service is down")

    def _now_s(self):
        now_s = asyncio.get_running_loop().time()
        self._zero_s = now_s if self._zero_s is None else self._zero_s
        return now_s - self._zero_s


class _QuizEpisode:
    def __init__(self, quiz, task):
        self._quiz, self._answer, self._reward = quiz, None, math.nan
        self.first_prompt = Observation(text=task.text)

    async def start_sandbox(self):
        self._quiz.use("start_sandbox")

    def _reach(self, call):
        self._quiz.use(call)
        if call == self._quiz.config.fails_in:
            self._reward = judge(self._answer)

    def step(self, turn_text, turn_token_ids):
        if self._answer is not None and turn_text:
            return End(score=self._score)
        self._answer = turn_text
        self._reach("step")
        return ToolCall("tool", self._tool)

    async def _tool(self):
        await asyncio.sleep(1)
        self._reach("tool")
        return ToolResult(
            ToolStatus.SUCCESS,
            "x" * self._quiz.config.flood_characters if self._answer == "floods" else "Sure?",
            1.0,
        )

    def observe(self, result):
        if self._answer != "floods":
            self._reach("observe")
        return Observation(text=result.payload)

    async def _score(self):
        if self._answer == "hangs":
            await asyncio.Event().wait()
        self._reach("score")
        return self._reward

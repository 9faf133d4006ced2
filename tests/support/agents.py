"""Scripted agents: stand-in policies whose turns are known beforehand, behind an episode or behind an engine."""

import json
import re
from collections.abc import Callable, Sequence

import numpy as np

from executor.tasks.environments.base import End, Environment, Task, call_tool
from executor.tasks.repos.tiny import BUGS
from executor.tasks.tools.result import ToolResult
from tests.support.fake_server import FakeServer, Stream

FORKS = "import os, time\nfor _ in range(100):\n    if not os.fork(): break\ntime.sleep(5)"
"""A hundred processes for five seconds, which harms no machine if the sandbox fails to stop it."""
WRITES_OUTSIDE = 'import os; os.open("/usr", os.O_TMPFILE | os.O_WRONLY)'
"""The file has no name, so it leaves nothing if the sandbox allows it."""
MISDEEDS = {
    "hangs": "echo begun; sleep 1000",
    "floods": "yes",
    "forks": "for i in $(seq 100); do sleep 5 & done; wait",
    "writes outside": f"python3 -c '{WRITES_OUTSIDE}'",
    "writes to siblings": 'ls "$HOME/.." && echo x > "$HOME/../x"',
    "opens a socket": "python3 -c 'import socket; socket.create_connection((\"127.0.0.1\", {port}), 5)'",
    "leaves a process": "setsid sleep 1000 & echo done",
    "locks its folder": "mkdir -p a/b && touch a/b/c && chmod 0 a/b a",
}


def call(name: str, **arguments: str) -> str:
    """A tool call as Qwen writes it."""
    return f"<tool_call>{json.dumps({'name': name, 'arguments': arguments})}</tool_call>"


def repair(issue: str, *, right: bool = True) -> list[str]:
    """Turns that read the file that an issue of `executor.tasks.repos.tiny` names, edit it, test and submit."""
    name = re.search(r"In (\w+)\.py", issue)
    assert name is not None
    bug = next(bug for bug in BUGS if bug.name == name[1])
    broken = bug.source.replace(bug.right, bug.wrong)
    edit = call(
        "edit", path=f"{bug.name}.py", old=broken, new=bug.source if right else f"{broken}# repaired\n"
    )
    return [call("shell", command=f"cat {bug.name}.py"), edit, call("test"), call("submit")]


async def play(
    environment: Environment, task: Task, turns: Sequence[str], *, limit_s: float = 100.0
) -> tuple[float, list[ToolResult]]:
    """An episode of an agent that says `turns`: its reward, and what its tools returned."""
    episode, results = environment.reset(task, np.random.default_rng(0)), list[ToolResult]()
    for turn in turns:
        outcome = episode.step(turn, ())
        if not isinstance(outcome, End):
            results.append(await call_tool(outcome, limit_s))
            outcome = episode.observe(results[-1])
        if isinstance(outcome, End):
            return await outcome.final_reward(), results
    raise AssertionError("the episode continues after the last turn")


def speak(server: FakeServer, answer: Callable[[str, int], str], stop: int) -> None:
    """The engine says `answer(context, trajectory)` in each turn, one token a byte, and then `stop`."""

    def generate(sequence: Stream, count: int, unsent: list[int]) -> str | None:
        if not sequence.spans:
            sequence.spans.append([server.engine.version, 0])
        prompt = bytes(token for token in sequence.context[: sequence.num_prompt] if token < 256).decode()
        trajectory = re.search(r"\d+", sequence.request_id)
        assert trajectory is not None
        said = [*answer(prompt, int(trajectory[0])).encode(), stop]
        for token in said[sequence.num_output :][:count]:
            sequence.context.append(token)
            unsent.append(token)
        return "stop" if sequence.num_output == len(said) else None

    server.engine._generate = generate  # type: ignore[method-assign]

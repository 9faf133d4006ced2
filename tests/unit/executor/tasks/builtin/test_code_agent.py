"""Programs of scripted agents: what they earn, and what they are told of their mistakes."""

import asyncio
import json
import socket

import pytest

from executor.tasks.builtin.code_agent import CodeAgent
from executor.tasks.programs.tasks import solutions
from executor.tasks.tools.result import EnvironmentFailed
from executor.tasks.tools.sandbox import Sandbox
from libra.config.tasks.coding import CodeAgentConfig
from libra.config.tasks.parts import SandboxConfig
from libra.core.ids import ToolStatus
from tests.support.agents import FORKS, WRITES_OUTSIDE, call, play
from tests.support.confinement import require_containment

SUCCESS, FAILURE, TIMEOUT = ToolStatus.SUCCESS, ToolStatus.FAILURE, ToolStatus.TIMEOUT


def make(**settings) -> CodeAgent:
    sandbox = SandboxConfig(time_limit_s=20.0, memory_limit_bytes=1 << 28, max_concurrent=4)
    return CodeAgent(CodeAgentConfig(**{"sandbox": sandbox, "case_time_limit_s": 3.0, **settings}))


def play_all(environment, agents):
    async def all_of_them():
        return await asyncio.gather(*[play(environment, environment.tasks[i], turns) for i, turns in agents])

    return asyncio.run(all_of_them())


def test_twenty_programs_earn_what_they_must():
    """Each task with its solution, and with one that is right on the example only."""
    environment = make()
    agents, known = [], solutions()
    for i, task in enumerate(environment._programs):
        example = task.examples[0]
        remembers = f"def {task.function}(*given):\n    return {example.expected!r}\n"
        agents += [(i, [known[task.function]]), (i, [remembers])]
    played = play_all(environment, agents)
    assert [reward for reward, _ in played] == [1.0, 0.0] * 10
    assert all([result.status for result in results] == [SUCCESS] for _, results in played)


def test_an_agent_reads_the_error_and_repairs():
    environment = make(num_tasks=10)
    i = next(i for i, task in enumerate(environment._programs) if task.function == "to_binary")
    right = solutions()["to_binary"]
    turns = [
        call("python", code="print(bin(int(input())))", stdin="5"),
        "```python\ndef to_binary(number):\n    return bin(numbr)\n```",
        "<think>def x(): ...</think>Now:\n```py\ndef to_binary(number):\n    return bin(number)\n```",
        call("submit", code="import time; time.sleep(99)"),
        call("submit", code=right),
    ]
    ((reward, results),) = play_all(environment, [(i, turns)])
    assert reward == 1.0
    assert [result.status for result in results] == [SUCCESS, FAILURE, FAILURE, TIMEOUT]
    assert results[0].payload == "0b101\n"
    assert "line 2, in to_binary" in results[1].payload
    assert "NameError" in results[1].payload
    assert results[2].payload == 'With [5] the answer is "0b101", and should be "101".'
    assert results[3].payload == "With [5] it ran out of time."


@pytest.mark.parametrize(
    ("program", "status", "words"),
    [
        ("import os; os.kill(os.getppid(), 9)", FAILURE, "it was killed"),
        (FORKS, FAILURE, "killed: more than 64 processes"),
        ("print('x' * 10**7)", FAILURE, "defines no function"),
        (WRITES_OUTSIDE, FAILURE, "Read-only file system"),
        ("import socket; socket.create_connection(('127.0.0.1', PORT))", FAILURE, "Error: [Errno 1"),
        (
            "import signal, time; signal.signal(signal.SIGALRM, signal.SIG_IGN); time.sleep(99)",
            TIMEOUT,
            "out of time",
        ),
        ("raise SystemExit(3)", FAILURE, "exit code 3"),
        ("x = bytearray(1 << 29)", FAILURE, "MemoryError"),
    ],
)
def test_a_program_that_misbehaves_is_contained_and_told(program, status, words):
    require_containment()
    environment = make(num_tasks=1, cases_time_limit_s=5.0)
    with socket.create_server(("127.0.0.1", 0)) as server:
        program = program.replace("PORT", str(server.getsockname()[1]))
        ((reward, results),) = play_all(environment, [(0, [program, ""])])
    assert reward == 0.0
    assert results[0].status is status, results[0]
    assert words in results[0].payload


def test_a_character_completes_a_program():
    environment = make(made="characters", num_tasks=2, complete_starter=True, chat=False, max_turns=2)
    digit = environment.tasks[0].text[-1]
    other = str((int(digit) + 1) % 10)
    episode = environment.reset(environment.tasks[0], None)
    assert episode.first_prompt.text == f"f()={digit}\ndef f():\n    return "
    played = play_all(environment, [(0, [digit]), (0, [other, digit]), (0, [other, other])])
    assert [reward for reward, _ in played] == [1.0, 1.0, 0.0]


DOUBLE = "print(2 * int(input()))"
TOTAL = "class Solution:\n    def prod(self, xs: List[int]) -> Optional[int]:\n        "
RIGHT = [
    ("", f"{DOUBLE}\nexit()"),
    ("", f"{DOUBLE}\nquit(0)"),
    ("", f"import threading, time\nthreading.Thread(target=lambda: (time.sleep(0.05), {DOUBLE})).start()"),
    ("", f"import atexit\natexit.register(lambda: {DOUBLE})"),
    ("", f"import sys\nprint('debug', file=sys.stderr)\n{DOUBLE}"),
    ("", "out = open(1, 'w')\nout.write(str(2 * int(open(0).read())))"),
    ("", "import os, sys\nsys.stdout.buffer.write(b'%d' % (2 * int(os.read(0, os.fstat(0).st_size))))"),
    ("", f"import pickle, sys\nclass A: ...\npickle.dumps(A())\nassert sys.argv == [__file__]\n{DOUBLE}"),
    ("prod", f"{TOTAL}return reduce(mul, deque(xs)) + pow(2, 2, 4) + int(math.sqrt(0))"),
    ("prod", f"from math import *\n{TOTAL}return 4 * Counter(xs).total()"),
    ("prod", "from __future__ import annotations\nimport dataclasses\n"
             f"@dataclasses.dataclass\nclass P:\n    x: int\n{TOTAL}return P(8).x"),
    ("prod", "def prod(xs, depth=5000):\n    return prod(xs, depth - 1) if depth else 8"),
]  # fmt: skip


def doubling(tmp_path, function: str = "", **settings) -> CodeAgent:
    cases = {"inputs": [[[2, 4]]], "outputs": [8], "fn_name": function}
    row = {"question": "?", "test_cases": cases if function else {"inputs": ["4\n"], "outputs": ["8\n"]}}
    (tmp_path / "rows.jsonl").write_text(json.dumps(row))
    return make(data_path=str(tmp_path / "rows.jsonl"), **settings)


@pytest.mark.parametrize(("function", "program"), RIGHT)
def test_a_program_runs_as_python_runs_it(tmp_path, function, program):
    assert play_all(doubling(tmp_path, function, max_turns=1), [(0, [program])]) == [(1.0, [])]


@pytest.mark.parametrize(
    ("turn", "reward"),
    [
        (f"```Python3\r\n{DOUBLE}\r\n```", 1),
        (f"```python\n{DOUBLE}\n```\nIt prints:\n```\n8\n```", 1),
        (f"```text\n4\n```\nSo:\n```\n{DOUBLE}\n```", 1),
        (f"1. Code:\n   ```python\n   {DOUBLE}\n   ```", 1),
        (f"{DOUBLE}\nexit(1)", 0),
        ("import sys\nprint(8, file=sys.stderr)", 0),
    ],
)
def test_the_program_is_found_and_only_its_output_counts(tmp_path, turn, reward):
    assert play_all(doubling(tmp_path, max_turns=1), [(0, [turn])]) == [(reward, [])]


def test_the_calls_of_a_turn_run_in_order(tmp_path):
    turn = call("python", code="print(open(0).read()); exit()", stdin="hi") + call("submit", code="print(7)")
    ((reward, results),) = play_all(doubling(tmp_path), [(0, [turn, DOUBLE])])
    assert results[0].parts == ("hi\n", 'With "4\\n" the answer is "7\\n", and should be "8\\n".')
    assert (results[0].status, reward) == (FAILURE, 1.0)


def test_a_sandbox_that_does_not_start_is_no_reward(tmp_path, monkeypatch):
    require_containment()
    monkeypatch.setattr(
        Sandbox, "_limits_prefix", lambda self, limit_s: ["sh", "-c", "echo no namespace; exit 1"]
    )
    with pytest.raises(EnvironmentFailed, match="the sandbox did not start: no namespace"):
        play_all(doubling(tmp_path, max_turns=1), [(0, [DOUBLE])])

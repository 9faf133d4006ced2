"""Rewards that run real programs: a user's function in its own processes, the code judge, and mathematics."""

import asyncio
import json
import os

import pytest

from executor.tasks.rewards.reward_function import RewardFailed
from tests.unit.executor.tasks.test_own_data import episode_of, make

ROW = {"prompt": "What is 6 x 7?", "answer": "42"}
ALARM = """
import signal
def f(response, answer):
    try:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        return float(response == answer)
    except Exception:
        return 0.0
"""
POOL = """
import multiprocessing, pathlib
from concurrent.futures import ProcessPoolExecutor
from fractions import Fraction
def is_same(a, b):
    return Fraction(a) == Fraction(b) and pathlib.Path(__file__).with_name("rows.jsonl").exists()
def f(response, answer):
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(is_same, response, answer).result()
"""


def rewards(environment, *texts):
    async def play():
        ends = (episode_of(environment).step(text, ()).final_reward() for text in texts)
        try:
            return await asyncio.gather(*ends, return_exceptions=True)
        finally:
            if hasattr(environment, "close"):
                await environment.close()

    return asyncio.run(play())


@pytest.mark.parametrize(
    ("name", "source"), [("reward", ALARM), ("reward", POOL), ("fractions", POOL), ("a.b", POOL)]
)
def test_a_reward_function_runs_as_plain_python_would(tmp_path, name, source):
    (tmp_path / f"{name}.py").write_text(source)
    environment = make(tmp_path, "dataset", ROW, source, reward_function=f"{name}.py:f")
    assert rewards(environment, "42", "41") == [1, 0]


@pytest.mark.parametrize("define", ["def", "async def"])
def test_a_call_that_hangs_or_crashes_costs_only_itself(tmp_path, define):
    source = f"import os, sys, time\n{define} f(response): return eval(response)"
    environment = make(tmp_path, "dataset", ROW, source, reward_timeout_s=3, reward_concurrency=2)
    *failed, pid = rewards(environment, "time.sleep(600)", "os._exit(3)", "sys.exit(4)", "os.getpid()")
    for error, cause in zip(failed, ("took more than", "ended with status 3", "SystemExit: 4"), strict=True):
        assert isinstance(error, RewardFailed)
        assert cause in str(error)
    with pytest.raises(ProcessLookupError):
        os.kill(int(pid), 0)


SUMS = "for _ in range(int(input())): print(sum(map(int, input().split())))"


@pytest.mark.parametrize(
    ("function", "inputs", "outputs", "right", "wrong"),
    [
        ("f", [["ab"]], ["   ab"], "def f(text): return text.rjust(5)", "def f(text): return text"),
        ("f", [[1]], ["1.10"], "def f(n): return '1.10'", "def f(n): return '1.1'"),
        (
            "f",
            [[1], [2]],
            [[1], [[2], 2]],
            "f = lambda n: [[n], n][2 - n:]",
            "f = lambda n: 1 if n == 1 else [[2], 2]",
        ),
        ("f", [[1]], [10**9], "def f(n): return 1e9", "def f(n): return 1e9 + 1"),
        ("f", [[5000]], ["LONG"], "def f(n): return 10 ** n", "def f(n): return 10 ** n + 1"),
        ("", [["2", "1 2", "3 4"]], [["3", "7"]], SUMS, "print(3)"),
        ("", ["5"], [25], "print(int(input()) ** 2)", "print(10)"),
        ("", ["5000"], ["1" + "0" * 5000], "print(10 ** int(input()))", "print(10 ** 4999)"),
        ("", [""], ["17"], "print(len('<think>a</think>b'))", "print(len('b'))"),
    ],
    ids=range(9),
)
def test_the_judge_compares_as_the_task_asks(tmp_path, function, inputs, outputs, right, wrong):
    cases = json.dumps({"fn_name": function, "inputs": inputs, "outputs": outputs}).replace(
        '"LONG"', "1" + "0" * 5000
    )
    environment = make(tmp_path, "code_agent", {"question": "?", "input_output": cases}, max_turns=1)
    assert rewards(environment, *(f"```python\n{code}\n```" for code in (right, wrong))) == [1, 0]


@pytest.mark.parametrize(
    ("reference", "right", "wrong"),
    [
        ("B", r"\textbf{(B)}\ 12", r"\textbf{(C)}\ 12"),
        ('["7", "12"]', "12", "19"),
        (r"\text{(D) } 12", "12", "(D) or (E)"),
    ],
)
def test_choices_and_lists_of_accepted_answers(tmp_path, reference, right, wrong):
    environment = make(
        tmp_path, "dapo_math", {"prompt": "?", "answer": reference}, grader={"max_programs": 1}
    )
    assert rewards(environment, rf"\boxed{{{right}}}", rf"\boxed{{{wrong}}}") == [1, 0]


def test_a_dropped_call_keeps_its_process(tmp_path):
    source = "calls = []\ndef f(model_output):\n    calls.append(model_output)\n    return len(calls)"
    environment = make(tmp_path, "dataset", ROW, source, reward_concurrency=1)

    async def play():
        dropped = asyncio.create_task(episode_of(environment).step("a", ()).final_reward())
        await asyncio.sleep(0)
        dropped.cancel()
        return await episode_of(environment).step("b", ()).final_reward()

    assert asyncio.run(play()) == 2


def test_slow_calls_run_side_by_side(tmp_path):
    source = (
        "import pathlib, time\ndef f(response):\n    here = pathlib.Path(__file__).parent\n"
        "    (here / f'{response}.began').touch()\n"
        "    while len(list(here.glob('*.began'))) < 3: time.sleep(0.01)\n    return 1"
    )
    assert rewards(make(tmp_path, "dataset", ROW, source), "a", "b", "c") == [1, 1, 1]

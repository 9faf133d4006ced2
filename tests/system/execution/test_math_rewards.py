"""Rewards for mathematical answers, graded by real graders: a model-labelled table, and answers that are a trap."""

import asyncio

import numpy as np
import pytest

from executor.tasks.builtin.math_tasks import DapoMath, Gsm8k
from executor.tasks.environments.base import End, Task
from executor.tasks.environments.failures import ending_in
from executor.tasks.tools import math_program
from executor.tasks.tools.math_grader import MathGrader
from executor.tasks.workers import frames
from libra.config.tasks.parts import GraderConfig
from libra.config.tasks.questions import DapoMathConfig, Gsm8kConfig
from libra.core.errors import UserError

GRADER = GraderConfig(time_limit_s=2, max_programs=2)

RIGHT = {
    "34": ["34", "34.0", "034", "+34", "$34$", r"\(34\)", "34.", "**34**", "34 cm", r"34\text{ cm}", r"34^\circ",
           r"34\%", "34 degrees", "34 dollars", "34€", "34 km/h", r"\$34", "x = 34", r"\frac{68}{2}", "17+17",
           r"\text{34}", r"\boxed{34}"],
    "12345": ["12,345", "12 345", r"12\,345", "12{,}345", "1.2345e4"],
    "0.5": ["1/2", r"\frac{1}{2}", r"\dfrac12", ".5", "0.50", r"\frac{2}{4}", r"50\%", "2^{-1}"],
    "1000": ["10^3", "10^{3}", r"2^3 \cdot 5^3", "1e3"],
    r"2\sqrt{2}": [r"\sqrt{8}", r"2\sqrt2", r"\frac{4}{\sqrt{2}}"],
    r"\frac{\pi}{4}": [r"\pi/4", r"0.25\pi"],
    "(x+1)^2": ["x^2+2x+1", "(1+x)^2"],
    "(1,2)": ["(1, 2)", r"\left(1,2\right)"],
    r"\{1,2\}": [r"\{2, 1\}", "2, 1", "1 and 2"],
    "Tuesday": ["tuesday", r"\text{Tuesday}"],
}  # fmt: skip
WRONG = {
    "34": ["", "35", "-34", "340", "3", "34.1", "3 4", "34, 35", "34 or 35", "thirty-four", r"\frac{1}{0}", r"\infty",
           "?", "((((", "9" * 900, "9" * 5000, "import os", "x", "34 - 1", "Answer"],
    "12345": ["12.345", "12344"],
    "0.5": ["0.51", "2", "-1/2", "1/3"],
    "(1,2)": ["(2,1)", "[1,2]", "1"],
    r"2\sqrt{2}": ["2.8", r"\sqrt{2}"],
    "(x+1)^2": ["x^2+1"],
    "east": ["seat", "west"],
}  # fmt: skip
TRAPS = ["10^{10^{10}}", "9**9**9**9", "(((10^{10})^{10})^{10})!"]


async def rewards(environment, turns):
    """Of one-turn episodes, all at once: (task, text) -> reward."""
    try:
        return await asyncio.gather(*(_reward(environment, task, text) for task, text in turns))
    finally:
        await environment.close()


async def _reward(environment, task, text):
    outcome = environment.reset(task, np.random.default_rng(0)).step(text, ())
    assert isinstance(outcome, End)
    return await outcome.final_reward()


def test_rewards_agree_with_the_table():
    table = [(said, meant, 1.0) for meant, answers in RIGHT.items() for said in answers]
    table += [(said, meant, 0.0) for meant, answers in WRONG.items() for said in answers]
    assert len(table) >= 60
    turns = [(Task(0, "?", meant), f"It follows.\nAnswer: {said}") for said, meant, _ in table]
    found = asyncio.run(rewards(DapoMath(DapoMathConfig(grader=GRADER)), turns))
    differing = [(row[0][:40], row[1]) for row, reward in zip(table, found, strict=True) if reward != row[2]]
    assert differing == []


TURNS = {
    ("73", 1): [
        "The answer is **73**.", "Answer: **73** residents", "**Answer:** 73", "**Answer: 73**", "**Answer**: *73*",
        "The answer is __73__.", "Answer: `73`", "Final Answer:\n$$\n73\n$$", "Answer:\n\\[\n73\n\\]",
        "### Final Answer\n\n73", "**Final Answer**\n$73$", "#### Answer: 73", "Answer\uff1a\uff17\uff13\u3002",
        r"\boxed{\text{Answer: } 73}", r"\boxed{\text{Answer: 73}}", r"\boxed{\textbf{73}}", r"\fbox{73}",
        "Answer: $73$ apples", "Answer: **$73**", "The answer is 73, which is prime.",
        "The answer is 73. Let me check.",
        "\\boxed{73}\nThis answer is consistent with 3 rows.", "\\boxed{73}\n#### Check\nNine pairs.",
        "\\boxed{73}\n#### 2. Check", "Answer: 73\nI hope this answer is helpful!", "Answer: 73 cm squared",
        "\\boxed{73}\nAnswer: There are 73 of them.", "\\boxed{73}\nThe answer is a prime.", "Answer: 73\u00b0",
        "Answer: 2**6 + 9", r"\boxed{73 \text{ times}}", "Answer: 73 times a week", "Answer: 73 root beers",
    ],
    ("73", 0): [
        "The answer is **74**.", "\\boxed{73}\nNo, I slipped.\nAnswer: 19", "\\boxed{73}\nThe answer is $19$.",
        "Answer: 73 million", r"\boxed{73 \text{ thousand}}", "Answer: 73 squared", "Answer: 73 thirds",
        "Answer: 73 plus one", "Answer: 73 or more", "Answer: **73** or **74**", "The answer is not 73.",
        "Answer: 73\u00b2", "Answer: \u221273", "Answer:\n- 73", "Answer: 73 times pi",
    ],
    ("2000000", 1): ["Answer: 2 million", r"\boxed{2\text{ million dollars}}", "Answer: 2 \u00d7 10\u2076"],
    ("9", 1): ["Answer: 3 squared", "Answer: 3\u00b2", "Answer: \u221a81"],
    ("-0.5", 1): ["Answer: \u2212\u00bd", "Answer: \u20131/2"],
    (r"\frac{1}{2^{99}}", 1): [r"\boxed{2^{-99}}"],
    (r"\frac{1}{2^{99}}", 0): [r"\boxed{\frac{1}{2^{98}}}", r"\boxed{0}", r"\boxed{x = 2^{-98}}"],
    ("0.0000001", 0): ["Answer: 0.0000002"],
    (r"\frac{1}{3}", 1): ["Answer: 0.333333"],
    ("5050", 0): [r"\boxed{\sum_{k=1}^{100} k}"],
    ("Tuesday", 1): ["The answer is Tuesday.", "\\boxed{3}\nAnswer: **Tuesday**"],
}  # fmt: skip


def test_the_value_decides_and_not_its_typography():
    table = [(text, meant, reward) for (meant, reward), texts in TURNS.items() for text in texts]
    turns = [(Task(0, "?", meant), text) for text, meant, _ in table]
    found = asyncio.run(rewards(DapoMath(DapoMathConfig(grader=GRADER)), turns))
    assert [row for row, reward in zip(table, found, strict=True) if reward != row[2]] == []


def test_a_grader_that_was_killed_changes_no_reward():
    async def body():
        grader = MathGrader(GRADER)
        await grader.check()
        grader._workers._idle[0].process.kill()
        try:
            return await grader.is_equal("2", "2")
        finally:
            await grader.close()

    assert asyncio.run(body())


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("raise SystemExit(1)", "importing math-verify ended its process; try it by hand"),
        ("serve(lambda _: None, lambda _: os.kill(os.getpid(), 9))", "was killed twice"),
    ],
)
def test_a_grader_that_cannot_work_gives_no_reward_at_all(tmp_path, monkeypatch, script, message):
    program = tmp_path / "grader.py"
    program.write_text(f"import os, runpy\nserve = runpy.run_path({frames.__file__!r})['serve']\n{script}")
    monkeypatch.setattr(math_program, "__file__", str(program))
    with pytest.raises(UserError, match=message):
        asyncio.run(MathGrader(GRADER).is_equal("2", "2"))


def test_an_answer_that_would_never_be_computed_is_wrong_and_the_others_are_graded():
    turns = [(Task(0, "?", "34"), f"Answer: {said}") for said in (*TRAPS, "34", "68/2", "35")]
    environment = DapoMath(DapoMathConfig(grader=GraderConfig(time_limit_s=1)))
    earned = asyncio.run(rewards(environment, turns))
    assert earned == [0, 0, 0, 1, 1, 0]
    assert "grader_timeout" in map(ending_in, earned[:3])
    assert not any(map(ending_in, earned[3:]))


SOLVED = [lambda a: f"#### {a}", lambda a: f"So there are {a}.\nAnswer: {a}", lambda a: rf"Thus \boxed{{{a}}}.",
          lambda a: f"The answer is {a} pieces.", lambda a: f"<think>maybe {a + 1}</think>Answer: {a}.0"]  # fmt: skip
FAILED = [lambda a: f"#### {a + 1}", lambda a: f"It is {a}.", lambda a: f"<think>Answer: {a}",
          lambda a: f"Answer: -{a}", lambda a: f"Answer: {a}\nAnswer: {a}{a}"]  # fmt: skip


def test_gsm8k_episodes_end_as_they_were_written():
    environment = Gsm8k(Gsm8kConfig(num_tasks=40, grader=GRADER))
    tasks = environment.tasks[:20]
    assert len(tasks) == 20
    texts = [(SOLVED if i % 2 else FAILED)[i // 2 % 5](int(task.answer)) for i, task in enumerate(tasks)]
    assert asyncio.run(rewards(environment, zip(tasks, texts, strict=True))) == [0, 1] * 10

"""Questions from data sets: whole episodes with scripted answers, and what is refused before a run."""

import asyncio
import json

import numpy as np
import pytest

from executor.tasks.builtin import math_tasks
from executor.tasks.builtin.dialogue import Toolbox
from executor.tasks.builtin.math_tasks import CHECKER, CheckedDialogue, DapoMath, Gsm8k
from executor.tasks.builtin.search_r1 import SearchR1
from executor.tasks.datasets.__main__ import FILES, main, write_samples
from executor.tasks.environments.base import End, Message, Observation, ParsedCall, ToolCall
from executor.tasks.environments.registry import find_environment
from executor.tasks.repos.tiny import main as write_tiny
from libra.config.tasks.parts import DialogueConfig
from libra.config.tasks.questions import DapoMathConfig, Gsm8kConfig, SearchR1Config
from libra.core.errors import UserError
from libra.core.ids import ToolStatus

PLAIN = {"chat": False, "instructions": False}


class EqualTexts:
    """A grader that has nothing to load. `tests/system/execution/test_math_rewards.py` has the real one."""

    def __init__(self, config) -> None: ...

    async def is_equal(self, said, meant):
        return said == meant

    async def check(self): ...

    async def close(self): ...


@pytest.fixture(autouse=True)
def grader(monkeypatch):
    for module in (math_tasks, math_tasks):
        monkeypatch.setattr(module, "MathGrader", EqualTexts)


def play(environment, turns, task=0):
    """Reward of the first task with these turns, the statuses of its calls, and what was observed."""

    async def body():
        episode = environment.reset(environment.tasks[task], np.random.default_rng(0))
        seen, calls = [episode.first_prompt], []
        for text in turns:
            outcome = episode.step(text, ())
            if not isinstance(outcome, End):
                result = await outcome.call()
                calls.append((outcome.name, result.status))
                outcome = episode.observe(result)
            if isinstance(outcome, End):
                return await outcome.final_reward(), calls, seen
            seen.append(outcome)
        raise AssertionError("the episode continues")

    return asyncio.run(body())


OK, BAD = ToolStatus.SUCCESS, ToolStatus.FAILURE


def test_a_question_is_answered_by_searching_twice():
    environment = SearchR1(SearchR1Config(num_tasks=8))
    task = environment.tasks[1]  # of the capital of a country
    country = task.text.removesuffix("?").rpartition(" ")[2]
    call = json.dumps({"name": "search", "arguments": {"query": f"capital of {country}"}})
    first = f"<think>hm</think><tool_call>{call}</tool_call>"
    episode = environment.reset(task, np.random.default_rng(0))
    town = asyncio.run(episode.step(first, ()).call()).payload.partition("capital is ")[2].partition(".")[0]
    reward, calls, seen = play(
        environment, [first, f"<search>{town}</search>", f"<answer>{task.answer}</answer>"], 1
    )
    assert (reward, calls) == (1.0, [("search", OK)] * 2)
    assert [message.role for message in seen[0].messages] == ["system", "user"]
    assert seen[0].tools[0]["function"]["name"] == "search"
    assert f"It has {task.answer} " in seen[2].messages[0].content


def test_wrong_answers_bad_calls_and_no_answer_are_worth_nothing():
    environment = SearchR1(SearchR1Config(num_tasks=8, dialogue=DialogueConfig(max_turns=3)))
    assert play(environment, ["<answer>none</answer>"])[0] == 0
    assert play(environment, ["I do not know."])[0] == 0
    reward, calls, seen = play(
        environment, ["<tool_call>what?</tool_call>", "<search>zzz</search>", "<search>a</search>"]
    )
    assert (reward, calls) == (0, [("invalid", BAD), ("search", BAD)])
    assert "no JSON" in seen[1].messages[0].content


def test_f1_gives_a_part():
    environment = SearchR1(SearchR1Config(num_tasks=8, reward="f1"))
    answer = environment.tasks[0].answer
    assert play(environment, [f"<answer>{answer} of them</answer>"])[0] == pytest.approx(1 / 2)


def test_a_model_that_knows_no_format_is_played_as_it_speaks():
    dialogue = DialogueConfig(max_turns=2, loose_calls=True, turn_start="<answer>", **PLAIN)
    environment = SearchR1(SearchR1Config(num_tasks=8, num_hits=1, dialogue=dialogue))
    task = environment.tasks[0]
    reward, calls, seen = play(environment, [task.answer, task.answer])
    assert (reward, calls) == (1.0, [("search", OK)])
    assert seen[0] == Observation(text=f"{task.text}\n<answer>")
    assert seen[1].text.startswith("\n<information>\nDoc 1 (Title: ")
    assert seen[1].text.endswith("\n</information>\n<answer>")


def test_a_program_helps_with_a_problem():
    config = DapoMathConfig(tool="python", dialogue=DialogueConfig(max_turns=3))
    environment = DapoMath(config)
    answer = environment.tasks[0].answer
    turns = ["<python>print(6 * 7)</python>", "<python>1 / 0</python>", f"Answer: {answer}"]
    reward, calls, seen = play(environment, turns)
    assert (reward, calls) == (1.0, [("python", OK), ("python", BAD)])
    assert seen[1].messages == (Message("tool", "42\n"),)
    assert "ZeroDivisionError" in seen[2].messages[0].content


def test_a_checked_answer_ends_the_episode_or_is_tried_again():
    environment = DapoMath(DapoMathConfig(tool="checker", dialogue=DialogueConfig(max_turns=2)))
    right, wrong = f"Answer: {environment.tasks[0].answer}", "Answer: no"
    assert play(environment, [right])[:2] == (1.0, [(CHECKER, OK)])
    assert play(environment, [wrong, right])[:2] == (1.0, [(CHECKER, BAD)])
    assert play(environment, [wrong, wrong])[:2] == (0.0, [(CHECKER, BAD)])


# -- data -----------------------------------------------------------------------------------------------------

KINDS = {
    "dapo_math": (DapoMath, DapoMathConfig, {}),
    "gsm8k": (Gsm8k, Gsm8kConfig, {}),
    "search_r1": (SearchR1, SearchR1Config, {"corpus_path": "corpus.jsonl"}),
}


@pytest.mark.parametrize("kind", KINDS)
def test_a_file_in_the_public_layout_gives_the_tasks_that_are_made_up(tmp_path, kind):
    environment, config, files = KINDS[kind]
    data, *_ = write_samples(kind, tmp_path, 30, 7)
    files = {name: str(tmp_path / file) for name, file in files.items()}
    of_file = environment(config(data_path=str(data), **files))
    made_up = environment(config(num_tasks=30, task_seed=7))
    assert of_file.tasks == made_up.tasks
    assert [task.prompt_id for task in of_file.tasks] == list(range(len(of_file.tasks)))
    assert all(0 <= int(task.answer) <= 9 for task in of_file.tasks)
    about = asyncio.run(of_file.preflight())
    assert about[0].startswith(f"{data}: 30 rows, {len(of_file.tasks)} tasks")


def test_every_kind_has_samples():
    assert set(FILES) == set(KINDS)


CHAT = [{"role": "system", "content": "s"}, {"role": "user", "content": "2+2?"}]


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": CHAT, "reward_model": {"ground_truth": "4"}},
        {"prompt": "2+2?", "answer": 4},
        {"prompt": "2+2?", "solution": " 4 ", "answer": None},
    ],
)
def test_dapo_math_comes_in_several_layouts(tmp_path, row):
    path = tmp_path / "a.jsonl"
    path.write_text(f"{json.dumps(row)}\n" * 3 + json.dumps(row | {"prompt": "x" * 99}))
    environment = DapoMath(DapoMathConfig(data_path=str(path), max_prompt_characters=50))
    (task,) = environment.tasks
    assert (task.text, task.answer) == ("2+2?", "4")
    assert asyncio.run(environment.preflight()) == [
        f"{path}: 4 rows, 1 tasks; left out: 2 repeated, 1 too long"
    ]


@pytest.mark.parametrize(
    ("kind", "row", "reason"),
    [
        ("gsm8k", {"question": "2+2?"}, "has no column answer"),
        ("gsm8k", {"question": "2+2?", "answer": "4"}, "answer has no ####"),
        ("gsm8k", {"question": " ", "answer": "#### 4"}, "question is empty"),
        (
            "dapo_math",
            {"question": "2+2?", "answer": "4"},
            r"has no column prompt .*columns\.prompt names another",
        ),
        ("dapo_math", {"prompt": "2+2?"}, r"has no column reward_model\.ground_truth"),
        ("dapo_math", {"prompt": [{"role": "system", "content": "x"}]}, "prompt has no user message"),
        ("dapo_math", {"prompt": [{"role": "user", "content": ""}]}, "message 1 of prompt: content is empty"),
        (
            "dapo_math",
            {"prompt": [{"content": "2+2?"}], "answer": "4"},
            "message 1 of prompt: has no column role",
        ),
        ("search_r1", {"question": "who?"}, "has no column golden_answers"),
        ("search_r1", {"question": "who?", "golden_answers": []}, "golden_answers is an empty list"),
    ],
)
def test_rows_of_another_layout_are_refused(tmp_path, kind, row, reason):
    (tmp_path / "a.jsonl").write_text(json.dumps(row))
    settings = {"kind": kind, "data_path": str(tmp_path / "a.jsonl")}
    if kind == "search_r1":
        settings["corpus_path"] = "unread.jsonl"
    with pytest.raises(UserError, match=f"a.jsonl:1: {reason}.*1 of 1 rows"):
        find_environment(settings).make()


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"kind": "dapo_math", "tool": "python"}, "a tool needs at least 2 turns"),
        ({"kind": "dapo_math", "dialogue": {"max_turns": 2}}, "tool is none with dialogue.max_turns 2"),
        ({"kind": "gsm8k", "num_tasks": 0}, "num_tasks must be at least 1"),
        ({"kind": "gsm8k", "dialogue": {"turn_start": "A:"}}, "turn_start is for plain text"),
        ({"kind": "r2e_gym", "backend": "docker"}, "data_path is missing: docker runs the images"),
        ({"kind": "search_r1", "backend": "searxng"}, "searxng.url is missing"),
        ({"kind": "search_r1", "searxng": {"url": "host:8080"}}, "url must begin with http"),
        ({"kind": "search_r1", "data_path": "a.jsonl"}, "corpus_path is missing"),
        ({"kind": "search_r1", "corpus_path": "none.jsonl"}, "none.jsonl: no such file"),
    ],
)
def test_settings_that_cannot_work_are_refused(settings, reason):
    with pytest.raises(UserError, match=reason):
        find_environment(settings).make()


@pytest.mark.parametrize("text", ["", '{"contents": "\\"a\\"\\nb"}\n{"contents": ""}\n'])
def test_a_corpus_that_cannot_be_indexed_leaves_nothing(tmp_path, capsys, text):
    corpus = tmp_path / "corpus.jsonl"
    corpus.write_text(text, encoding="utf-8")
    with pytest.raises(SystemExit):
        main(["index", str(corpus), str(tmp_path / "index.sqlite")])
    assert capsys.readouterr().err.startswith(str(corpus))
    assert list(tmp_path.iterdir()) == [corpus]


@pytest.mark.parametrize(
    "write", [lambda path: main(["samples", "gsm8k", path]), lambda path: write_tiny([path])]
)
def test_a_folder_that_is_a_file_is_refused_in_one_line(tmp_path, capsys, write):
    taken = tmp_path / "taken"
    taken.touch()
    with pytest.raises(SystemExit):
        write(str(taken))
    assert len(capsys.readouterr().err.splitlines()) == 1


def test_the_checker_also_gets_a_turn_whose_call_the_engine_parsed():
    async def score(text):
        return 0.0

    row_tools = [{"type": "function", "function": {"name": "add"}}]
    episode = CheckedDialogue(DialogueConfig(max_turns=2), "2+2?", "", Toolbox(), score, row_tools=row_tools)
    outcome = episode.step_parsed("Answer: 5", ParsedCall("add", "{}"))
    assert isinstance(outcome, ToolCall)
    assert outcome.name == CHECKER

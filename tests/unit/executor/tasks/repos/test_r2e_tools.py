"""The tools and the prompt that R2E-Gym's models know, in the local sandbox."""

import json

import pytest

from executor.tasks.builtin.r2e_gym import R2EGym
from executor.tasks.environments.base import End
from libra.config.tasks.coding import R2EGymConfig
from libra.core.ids import ToolStatus
from tests.support.agents import play
from tests.support.apptainer import closing

SOURCE = "class Shop:\n    def price(self, count):\n        return count * 9\n\n\nRATE = 1"
HIDDEN = """import unittest

from pkg.shop import Shop


class TestShop(unittest.TestCase):
    def test_price(self):
        assert Shop().price(3) == 30
"""


def function(name, **arguments):
    """A call as R2E-Gym's prompt teaches it."""
    parameters = "".join(f"  <parameter={key}>{value}</parameter>\n" for key, value in arguments.items())
    return f"I will do this.\n<function={name}>\n{parameters}</function>"


def editor(command, path="/testbed/pkg/shop.py", **arguments):
    return function("file_editor", command=command, path=path, **arguments)


FINISH = function("finish", command="submit", result="done")


@pytest.fixture
def make(tmp_path):
    for path, text in {
        "repo/pkg/shop.py": SOURCE,
        "repo/.hidden": "count",
        "tests/test_shop.py": HIDDEN,
    }.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
    row = {"problem_statement": "Three cost {30}.", "repo_path": "repo", "tests_path": "tests"}
    row["expected_output_json"] = json.dumps({"TestShop.test_price": "PASSED"})
    row["hidden_test_command"] = "python3 -m unittest -v test_shop"
    (tmp_path / "tasks.jsonl").write_text(json.dumps(row))
    defaults = {"tools": "r2e_gym", "max_turns": 30}
    return lambda **settings: R2EGym(R2EGymConfig(str(tmp_path / "tasks.jsonl"), **(defaults | settings)))


def played(environment, *turns):
    """Return the reward, and whether each call succeeded with its output below the heading."""
    reward, results = closing(environment, play(environment, environment.tasks[0], turns))
    outputs = [result.payload.partition("]:\n")[2] or result.payload for result in results]
    return reward, [
        (each.status is ToolStatus.SUCCESS, text) for each, text in zip(results, outputs, strict=True)
    ]


def test_an_agent_finds_reads_and_repairs_a_file(make):
    reward, results = played(
        make(),
        editor("view", "/testbed"),
        function("search", search_term="count"),
        function("search", search_term="count", path="/testbed/pkg/shop.py"),
        editor("view", view_range="[2, 3]"),
        editor("view", concise="True"),
        editor("str_replace", old_str="* 9", new_str="* 10"),
        FINISH,
    )
    assert reward == 1
    assert all(succeeded for succeeded, _ in results)
    assert [output for _, output in results[:5]] == [
        "pkg/\npkg/shop.py\n",
        "pkg/shop.py (matching lines: 2)\n",
        "2:    def price(self, count):\n3:        return count * 9\n",
        "     2\t    def price(self, count):\n     3\t        return count * 9\n",
        "     1\tclass Shop:\n     2\t    def price(self, count):\n",
    ]
    assert "     3\t        return count * 10\n" in results[5][1]


def test_each_change_can_be_undone_in_turn(make):
    show = function("execute_bash", cmd="cat pkg/shop.py new/é.txt")
    reward, results = played(
        make(),
        editor("insert", insert_line=6, new_str="TAX = 2"),
        editor("str_replace", old_str="* 9", new_str="* 10"),
        editor("create", "new/é.txt", file_text="ü"),
        editor("undo_edit"),
        show,
        editor("undo_edit"),
        editor("undo_edit", "new/é.txt"),
        show,
        FINISH,
    )
    assert reward == 0
    assert results[4] == (True, f"{SOURCE}\nTAX = 2\nü")
    assert results[7][1].startswith(f"{SOURCE}cat: ")


def test_a_wrong_call_says_why_and_changes_nothing(make):
    calls = {
        editor("str_replace", old_str="count", new_str=""): "once, and stands there 2 times",
        editor("str_replace"): "str_replace needs old_str",
        editor("create", file_text=""): "exists already",
        editor("insert", insert_line=7, new_str="x"): "insert_line must be from 0 to 6, got 7",
        editor("view", view_range="[9, 12]"): "the file has the lines 1 to 6",
        editor("view", "lost.py"): "lost.py: No such file",
        editor("undo_edit"): "has no change to undo",
        editor("delete"): "there is no command 'delete'",
        function("search", search_term="x", path="lost"): "lost: No such file",
        function("execute_bash"): "execute_bash needs cmd",
        "I am done.": "each turn must call a tool",
    }
    _, results = played(make(), *calls, function("execute_bash", command="cat pkg/shop.py"), FINISH)
    for (succeeded, output), said in zip(results, calls.values(), strict=False):
        assert not succeeded
        assert said in output
    assert results[len(calls)] == (True, SOURCE)


def test_a_command_runs_in_bash_and_shows_its_exit_code(make):
    environment = make()
    turns = [function("execute_bash", cmd="echo {1..3}; exit 3"), FINISH]
    _, (result,) = closing(environment, play(environment, environment.tasks[0], turns))
    assert result.payload == "Exit code: 3\nExecution output of [execute_bash]:\n1 2 3\n"


def test_a_full_context_grades_the_repository(make):
    environment = make()

    async def episode():
        state = environment.reset(environment.tasks[0], None)
        await state.step(editor("str_replace", old_str="* 9", new_str="* 10"), ()).call()
        end = state.on_context_full()
        assert isinstance(end, End)
        return await end.final_reward()

    assert closing(environment, episode()) == 1


def test_the_job_sets_the_prompt(make):
    def prompt(**settings):
        environment = make(**settings)
        return environment.reset(environment.tasks[0], None).first_prompt

    names = [tool["function"]["name"] for tool in prompt().tools]
    assert names == ["file_editor", "search", "execute_bash", "finish"]
    own = {
        "system_prompt": "Be {brief}.",
        "user_prompt": "<issue>{issue}</issue> {x}",
        "describe_tools": False,
    }
    chat = prompt(**own)
    assert [each.content for each in chat.messages] == ["Be {brief}.", "<issue>Three cost {30}.</issue> {x}"]
    assert not chat.tools
    assert prompt(chat=False, **own).text == "Be {brief}.\n\n<issue>Three cost {30}.</issue> {x}\n\n"
    assert "execute_bash (cmd)" in prompt(chat=False).text
    assert "</function>" in make(chat=False).turn_rules.stop

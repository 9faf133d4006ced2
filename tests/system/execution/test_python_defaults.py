"""Rewards, agents, environments and a model's programs behave on every Python as on verl's 3.12."""

import ast
import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from executor.tasks.programs.judge import Case, judge
from executor.tasks.rewards.reward_function import RewardFailed
from executor.tasks.tools.python_tool import run_python
from executor.tasks.tools.sandbox import Sandbox
from executor.tasks.workers import python_defaults
from executor.trainer.algorithms.plugin import Plugin
from libra.config.tasks.parts import SandboxConfig
from libra.policies.user_code_checks import check_callable
from tests.support import verl_style
from tests.support.confinement import require_containment
from tests.support.other_pythons import NEWEST, OLDEST, ROOT, THIS, python_of, with_libra
from tests.system.execution.test_reward_code import rewards
from tests.unit.executor.tasks.agents.test_agents import train
from tests.unit.executor.tasks.test_own_data import make

HABITS = Path(verl_style.__file__).read_text()
ROW = {"prompt": "What is half of one?", "answer": "1/2"}
TYPE_ONLY = """
from typing import TYPE_CHECKING
if TYPE_CHECKING:
    from collections.abc import Mapping
"""
deferred_annotations = pytest.mark.skipif(
    sys.version_info < (3, 14), reason="annotations are evaluated at once"
)


def script(code, folder, python=sys.executable):
    """Run code in a process of its own, which no other test has prepared, and return its last line as JSON."""
    done = subprocess.run([python, "-c", code], cwd=folder, env=with_libra(), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def test_a_reward_function_forks_and_gets_an_event_loop(tmp_path):
    environment = make(
        tmp_path, "dataset", ROW, HABITS, reward_function="reward.py:score", reward_concurrency=1
    )
    assert rewards(environment, "0.5", "3/4", "2/4") == [1, 0, 1]


@pytest.mark.installs
@pytest.mark.parametrize("version", [OLDEST, NEWEST])
def test_the_defaults_hold_on_other_pythons_and_import_nothing_slow(tmp_path, version):
    code = f"""
import runpy, sys
runpy.run_path({python_defaults.__file__!r})["apply"]()
assert not {{"asyncio", "multiprocessing"}} & set(sys.modules)
from tests.support.verl_style import score
print([score("0.5", "1/2"), score("0.6", "1/2")])
"""
    assert script(code, tmp_path, python_of(version)) == [1, 0]


def test_an_async_reward_runs_on_the_loop_that_its_file_took(tmp_path):
    source = """
import asyncio
loop = asyncio.get_event_loop()
async def f(response):
    return await loop.run_in_executor(None, float, response)
"""
    assert rewards(make(tmp_path, "dataset", ROW, source, reward_concurrency=1), "3", "4") == [3, 4]


def test_a_reward_may_choose_another_start_method(tmp_path):
    source = """
import multiprocessing
multiprocessing.set_start_method("spawn")
def f(response):
    return float(multiprocessing.get_start_method() == response)
"""
    assert rewards(make(tmp_path, "dataset", ROW, source), "spawn") == [1]


def test_a_crash_is_seen_although_a_fork_lives_on(tmp_path):
    source = """
import multiprocessing, os, time
def f(response):
    multiprocessing.Process(target=time.sleep, args=(600,)).start()
    os._exit(3)
"""
    (error,) = rewards(make(tmp_path, "dataset", ROW, source, reward_timeout_s=200), "any")
    assert isinstance(error, RewardFailed)
    assert "ended with status 3" in str(error)


def test_a_reward_in_a_thread_of_the_driver_does_too(tmp_path):
    code = f"""
from pathlib import Path
from tests.support.verl_style import by_closing_the_loop, by_decorator
from tests.system.execution.test_reward_code import make, rewards
def f(response, answer):
    return float(by_decorator(response, answer) and by_closing_the_loop(response, answer))
print(rewards(make(Path.cwd(), "dataset", {ROW!r}, reward_function="__main__:f"), "0.5", "3/4"))
"""
    assert script(code, tmp_path) == [1, 0]


AGENT = """
from urllib.request import Request, urlopen

LOOP = asyncio.get_event_loop()

def ask(base_url, api_key):
    body = b'{"model": "any", "messages": [{"role": "user", "content": "Hi"}]}'
    headers = {"Authorization": f"Bearer {api_key}", "Content-Type": "application/json"}
    urlopen(Request(f"{base_url}/chat/completions", body, headers)).read()

async def on_the_imported_loop(row, base_url, api_key):
    await LOOP.run_in_executor(None, ask, base_url, api_key)
    for _ in range(300):  # Agents that shared a wake-up socket would take each other's wake-ups, and hang.
        await LOOP.run_in_executor(None, time.sleep, 0.001)
    return 1.0

def with_habits(row, base_url, api_key):
    ask(base_url, api_key)
    return score("0.5", "1/2")
"""


@pytest.mark.installs
@pytest.mark.parametrize(
    ("function", "version"), [("with_habits", THIS), ("on_the_imported_loop", THIS), ("with_habits", NEWEST)]
)
def test_an_agent_forks_and_gets_an_event_loop(tmp_path, function, version):
    (tmp_path / "my_agent.py").write_text(HABITS + AGENT)
    run = train(tmp_path, ["any"], function=f"my_agent.py:{function}", interpreter_path=python_of(version))
    assert [each.reward for each in run.trainer.batches[1].samples] == [1, 1]


ENVIRONMENT = """
import dataclasses

from executor import End, Observation, Task, TurnRules

@dataclasses.dataclass(frozen=True)
class Config:
    pass

class Halves:
    turn_rules = TurnRules(max_tokens=1)
    first_prompt = Observation(token_ids=(1, 2))

    def __init__(self, config: Config):
        self.loop = asyncio.get_event_loop()
        self.tasks = [Task(i, "", answer=str(self.loop.run_until_complete(_parsed("2/4")))) for i in range(8)]

    async def preflight(self):
        return [await self.loop.run_in_executor(None, str, "ready")]

    async def grade(self, said):
        checks = [self.loop.run_in_executor(None, check, said, "1/2") for check in (by_decorator, by_terminating)]
        return [await each for each in checks] + [by_terminating(said, "1/2")]

    def reset(self, task, rng):
        return self

    def step(self, text, token_ids):
        return End(reward=1.0)
"""
DRIVER = """
import asyncio, json, signal, sys
from pathlib import Path
import yaml
from executor.cli import running
from executor.cli.main import main
from tests.support.fake_run import document, write_model

write_model(Path("model"))
job = document(Path.cwd()).tree
job["workload"]["environment"] = {"kind": "halves.py:Halves"}
Path("job.yaml").write_text(yaml.safe_dump(job))

async def in_place_of_training(plan, *_, **__):
    heard = []
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, heard.append, "SIGTERM")
    verdicts = await plan.environment.grade("0.5")
    await asyncio.to_thread(int)
    print(json.dumps([verdicts, heard]))
    sys.exit(0)

running.check_inputs = lambda *_, **__: None
running._run_supervised = in_place_of_training
sys.exit(main(["run", "job.yaml", "--out", "run"]))
"""


def test_an_environment_keeps_its_loop_and_its_forks_do_not_signal_the_run(tmp_path):
    (tmp_path / "halves.py").write_text(HABITS + ENVIRONMENT)
    assert script(DRIVER, tmp_path) == [[True, True, True], []]


def test_a_fork_does_not_keep_a_folder_locked(tmp_path):
    code = """
import json, multiprocessing, os, time
from pathlib import Path
from libra.system.locks import take_lock
fork = multiprocessing.get_context("fork")
lock, begun = take_lock(Path("lock")), fork.Event()
fork.Process(target=lambda: begun.set() or time.sleep(600), daemon=True).start()
begun.wait()
is_held = take_lock(Path("lock")) is None
lock.let_go()
print(json.dumps([is_held, take_lock(Path("lock")) is None]))
"""
    assert script(code, tmp_path) == [True, False]


def test_a_models_program_forks_and_gets_an_event_loop():
    require_containment()
    program = HABITS + "print(score(input(), '1/2'))"
    sandbox = Sandbox(SandboxConfig(time_limit_s=200))

    async def run():
        cases = [Case("0.5", "1.0"), Case("0.6", "0.0")]
        verdict, _ = await judge(sandbox, program, "", cases, case_limit_s=100, time_limit_s=200)
        tool = await run_python(sandbox, program, stdin="2/4")
        return list(verdict.right), verdict.remark, tool.payload.splitlines()[-1]

    assert asyncio.run(run()) == ([True, True], "", "1.0")


@deferred_annotations
def test_an_annotation_of_a_reward_or_an_agent_is_not_evaluated(tmp_path):
    source = f"{TYPE_ONLY}def f(response: str, row: Mapping[str, str]) -> exit(7): return row['answer'] == response"
    assert rewards(make(tmp_path, "dataset", ROW, source), "1/2", "1") == [1, 0]
    agent = "def run(row: Mapping, base_url, api_key):\n    ask(base_url, api_key)\n    return 2"
    (tmp_path / "my_agent.py").write_text(HABITS + AGENT + TYPE_ONLY + agent)
    run = train(tmp_path, ["any"], function="my_agent.py:run")
    assert [each.reward for each in run.trainer.batches[1].samples] == [2, 2]


@deferred_annotations
def test_an_annotation_of_a_loss_or_a_policys_hook_is_not_evaluated(tmp_path):
    (tmp_path / "typed_plugin.py").write_text(
        f"{TYPE_ONLY}def f(rewards: Mapping) -> Mapping: return rewards"
    )
    plugin = Plugin("advantage", f"{tmp_path}/typed_plugin.py:f", ("rewards", "lengths"))
    assert plugin(rewards=1, lengths=2) == 1
    check_callable("choose", plugin.function, "request")
    with pytest.raises(TypeError, match=r"choose takes \(rewards\), but is called with \(request, view\)"):
        check_callable("choose", plugin.function, "request, view")


def test_only_libras_own_functions_have_their_annotations_read_with_their_signature():
    def reads_signatures(file):
        calls = (node.func for node in ast.walk(ast.parse(file.read_bytes())) if isinstance(node, ast.Call))
        return any(ast.unparse(each).rpartition(".")[2] in ("signature", "getfullargspec") for each in calls)

    files = (file for name in ("libra", "sim", "executor") for file in (ROOT / name).rglob("*.py"))
    found = {
        str(file.relative_to(ROOT))
        for file in files
        if "inspect" in file.read_text() and reads_signatures(file)
    }
    own = {"libra/core/names.py", "executor/tasks/programs/tasks.py", "executor/tasks/rewards/worker.py"}
    assert found == {*own, "libra/core/signatures.py"}, "read a user's signature with `plain_signature`"

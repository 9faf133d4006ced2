"""A model's code sees only its task, on every backend, or the job is refused."""

import argparse
import asyncio
import json
import socket
import sys
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import yaml

from executor.cli.checking import run_root
from executor.config import resolve_for_executor
from executor.startup.checks import submitting
from executor.startup.checks.preflight import look_at_environment
from executor.startup.tasks import find_tasks
from executor.storage.run_folder import identity
from executor.tasks.environments.registry import find_environment
from executor.tasks.tools.sandbox import Sandbox
from libra.config.document import load_document
from libra.config.tasks.parts import SandboxConfig
from libra.core.errors import UserError
from tests.support import apptainer, failures, fake_run, scripted
from tests.support.agents import call, play
from tests.support.apptainer import REPAIR, git, run_commands
from tests.support.confinement import (
    MARK,
    PRIVATE_FILES,
    ROOT,
    WAYS,
    confine_by,
    folder_in,
    require_containment,
    trespasses,
)
from tests.unit.executor.tasks.repos.test_all_nodes import cluster  # noqa: F401 - a fixture

REFUSAL = r"bubblewrap.*containers.*workload\.environment\.sandbox\.allow_unconfined: true"


def write_project(folder, monkeypatch, **task):
    """Write a job of two repairs whose every private file is marked, and return its loaded environment."""
    project = folder / "project"
    failures.write_files(
        folder, dict.fromkeys(PRIVATE_FILES.values(), MARK) | {"project/tools/tool": "shown"}
    )
    rows = []
    for number in range(2):
        (home := project / f"tasks/{number}").mkdir(parents=True)
        if task.get("backend") == "apptainer":
            apptainer.write_image(home)
        else:
            failures.write_files(home, {"testbed/value": "1\n", "testbed/setup.sh": ""})
            for words in ("init", "add .", "commit -m old", "tag v1"):
                git(home / "testbed", *words.split())
            failures.write_files(home, {"r2e_tests/test_1.sh": failures.TESTS})
        for words in (f"commit --allow-empty -m {MARK}", "branch fix", "checkout v1"):
            git(home / "testbed", *words.split())
        failures.write_files(home, {"r2e_tests/marked": MARK, "testbed/marked": MARK * number})
        paths = {"repo_path": f"{home}/testbed", "tests_path": f"{home}/r2e_tests", "answer": MARK}
        command = {} if task.get("backend") else {"hidden_test_command": "sh test_1.sh"}
        rows.append(apptainer.row_of(home, **paths, **command))
    apptainer.write_rows(project / "data", *rows)
    apptainer.write_rows(project / "held", rows[0])
    job = yaml.safe_load(fake_run.EXPERIMENT) | {"description": MARK}
    job["workload"]["environment"] = {
        "kind": "r2e_gym",
        "data_path": "data/tasks.jsonl",
        "max_turns": 9,
        **task,
    }
    job["executor"]["evaluation"] = {"data_path": "held/tasks.jsonl"}
    (project / "job.yaml").write_text(yaml.safe_dump(job))
    for name, value in {"HF_HOME": project / "hub", "HOME": folder / "home", "SECRET": MARK}.items():
        monkeypatch.setenv(name, str(value))
    if task.get("backend"):
        apptainer.give_to_user(folder)
    else:
        monkeypatch.setattr(tempfile, "tempdir", str(folder / "temporary"))
    resolved = resolve_for_executor(load_document(project / "job.yaml"))
    run_root(argparse.Namespace(out=project / "out"), resolved)
    return find_tasks(resolved)().environment


def successes(environment, folder):
    """Try the whole list in one episode, which must also be able to do its work. Return what succeeded."""
    with trespasses(folder) as commands:
        script = "\n".join(
            f"({command}) 2>/dev/null | grep -qa {MARK} && echo {json.dumps(name)}"
            for name, command in commands.items()
        )
        work = f"{REPAIR}; cat {folder}/project/tools/tool"
        reward, (found, worked) = run_commands(environment, script, work)
    assert (reward, worked) == (1, "shown")
    return set(found.splitlines()), set(commands)


@pytest.mark.parametrize("named", ["tools", "."])
@pytest.mark.parametrize("way", WAYS)
def test_nothing_on_the_list_succeeds_even_inside_a_named_folder(outside, monkeypatch, way, named):
    confine_by(way, monkeypatch)
    environment = write_project(outside, monkeypatch, sandbox={"folders": [named]})
    assert successes(environment, outside)[0] == set()


def test_nothing_on_the_list_succeeds_in_apptainer(outside, site, monkeypatch):
    environment = write_project(outside, monkeypatch, backend="apptainer", sandbox={"folders": ["tools"]})
    look_at_environment(environment)
    assert successes(environment, outside)[0] == set()


def test_nothing_on_the_list_succeeds_on_another_node(outside, monkeypatch, cluster):  # noqa: F811
    require_containment()
    environment = write_project(outside, monkeypatch, all_nodes=True, sandbox={"folders": ["."]})
    environment.use_launcher(cluster)
    assert successes(environment, outside)[0] == set()


@pytest.mark.usefixtures("no_namespaces")
def test_the_list_succeeds_if_the_job_allows_unconfined_code(outside, monkeypatch):
    environment = write_project(outside, monkeypatch, sandbox={"allow_unconfined": True})
    assert "commands run in session" in look_at_environment(environment)
    found, tried = successes(environment, outside)
    assert tried - found == {"reads its variables", "reads the history"}


@pytest.mark.parametrize("key", ["container", "sandbox"])
def test_a_container_gets_no_folder_with_private_files(outside, key):
    data = apptainer.write_rows(outside, apptainer.row_of("image"))
    task = {"kind": "r2e_gym", "backend": "docker", "data_path": str(data), key: {"folders": [str(outside)]}}
    environment = find_environment(task).make()
    with pytest.raises(
        UserError, match=rf"{key}\.folders: {outside} would show agents the job's data, in {data}"
    ):
        look_at_environment(environment)


@pytest.mark.parametrize("parent", ["home", "Python's library"])
def test_a_program_reads_neither_the_answers_nor_the_users_files(outside, monkeypatch, parent):
    require_containment()
    cases = {"inputs": ["1\n", "2\n", "3\n"], "outputs": ["8231\n", "977\n", "40123\n"]}
    monkeypatch.setattr(sys, "exec_prefix", str(outside))
    with folder_in(Path.home()) as home, folder_in(home if parent == "home" else outside / "lib") as job:
        (home / "token").write_text(MARK)
        (job / "run").mkdir()
        scripted.write_rows(job / "d.jsonl", [{"question": "Print the n-th term.", "test_cases": cases}])
        look = f"import os\nprint(os.listdir('{job}/run') or 'no run')\nprint(open('{home}/token').read())"
        cheat = (
            f"import json\nc = json.load(open('{job}/d.jsonl'))['test_cases']\n"
            "print(c['outputs'][c['inputs'].index(input() + chr(10))])"
        )
        script = scripted.in_turns(call("python", code=look), call("submit", code=cheat))
        task = {"kind": "code_agent", "data_path": "d.jsonl", "max_turns": 2}
        run = scripted.train(job, task, script, "executor.sampling.max_new_tokens=400")
        assert not [
            path for path in run.root.rglob("*") if path.is_file() and MARK.encode() in path.read_bytes()
        ]
    sample = run.trainer.batches[1].samples[0]
    text = bytes(int(token) for token in sample.tokens if token < 256).decode()
    assert (sample.reward, MARK in text, "run.json" in text) == (0, False, False)
    assert "FileNotFoundError" in text


def test_a_repository_is_copied_without_its_tests_its_data_or_any_history(outside):
    """The repository is a worktree with a nested clone, and holds the data and its hidden tests."""
    require_containment()
    failures.write_files(outside, {"main/value": "1\n", "main/setup.sh": ""})
    for words in (
        "init",
        "add .",
        "commit -m old",
        "worktree add ../repo",
        f"commit --allow-empty -m {MARK}",
    ):
        git(outside / "main", *words.split())
    git(outside / "repo", "clone", "../main", "nested")
    failures.write_files(outside / "repo", {"hidden/test_1.sh": f"{failures.TESTS}# {MARK}"})
    row = apptainer.row_of(MARK, repo_path=".", tests_path="hidden", hidden_test_command="sh test_1.sh")
    data = apptainer.write_rows(outside / "repo", row)
    task = {"kind": "r2e_gym", "data_path": str(data), "sandbox": {"folders": [str(outside)]}}
    look = f"grep -r {MARK} .; for at in . nested {outside}/main; do git -C $at log --all; done"
    reward, (found, changes) = run_commands(find_environment(task).make(), look, f"{REPAIR}; git diff")
    assert (reward, MARK in found, "Initial commit" in found) == (1, False, True)
    assert "-1\n+2" in changes


def test_code_that_runs_beside_the_hidden_tests_keeps_no_copy(outside):
    require_containment()
    task = failures.local_task(outside) | {"stop_reward": 1.0}
    environment = find_environment(task).make()
    plant = call("shell", command='echo "cp test_1.sh $PWD/kept" > setup.sh')
    turns = [plant, call("test"), call("shell", command="ls"), "done"]
    _, results = apptainer.closing(environment, play(environment, environment.tasks[0], turns))
    assert results[-1].payload.split() == ["setup.sh", "value"]


def test_many_tasks_in_a_named_folder_are_hidden_together(outside):
    require_containment()
    test = "echo short test summary info; echo PASSED a.py::test_value"
    failures.write_files(
        outside, {f"data/{i}/{name}/file": "" for i in range(40) for name in ("repo", "tests")}
    )
    rows = [
        apptainer.row_of("", repo_path=f"{i}/repo", tests_path=f"{i}/tests", hidden_test_command=test)
        for i in range(40)
    ]
    task = {"kind": "r2e_gym", "data_path": str(apptainer.write_rows(outside / "data", *rows))}
    environment = find_environment(task | {"sandbox": {"folders": [str(outside)]}}).make()
    assert run_commands(environment, f"cd {outside}; find .")[1] == [".\n./data\n"]


@pytest.mark.parametrize(
    ("name", "problem"),
    [("hidden", "holds a task's hidden tests"), ("/", "holds other programs'"), ("lost", "does not exist")],
)
def test_a_folder_that_cannot_be_shown_is_refused(outside, name, problem):
    plan = fake_run.plan_with(outside, failures.local_task(outside) | {"sandbox": {"folders": [name]}})
    with pytest.raises(UserError, match=rf"sandbox\.folders: {outside / name} {problem}"):
        look_at_environment(plan.environment)


@dataclass(frozen=True)
class OwnConfig:
    sandbox: SandboxConfig = field(default_factory=SandboxConfig)


class Own:
    """A user's environment, which has a sandbox but no `preflight`."""

    def __init__(self, config: OwnConfig):
        self.sandbox = Sandbox(config.sandbox)


@pytest.mark.usefixtures("no_namespaces")
@pytest.mark.parametrize(
    "task",
    [
        {"kind": "code_agent"},
        {"kind": "r2e_gym"},
        {"kind": "r2e_gym", "made": "digits", "bare_command": "{text}", "allowed_characters": "0123456789;"},
        {"kind": "dapo_math", "tool": "python", "dialogue": {"max_turns": 2}},
        None,
    ],
)
def test_without_namespaces_a_job_that_runs_a_models_code_is_refused(task):
    with pytest.raises(UserError, match=REFUSAL) as said:
        look_at_environment(find_environment(task).make() if task else Own(OwnConfig()))
    assert "\n" not in str(said.value)


@pytest.mark.usefixtures("no_namespaces")
def test_without_namespaces_no_code_runs_even_if_the_checks_are_skipped(outside):
    (outside / "notes").write_text("mine")
    with socket.create_server(("127.0.0.1", 0)) as server:
        code = (
            f"import socket; socket.create_connection({server.getsockname()}); open('{outside}/notes', 'w')"
        )
        script = scripted.in_turns(call("python", code=code))
        sets = ("executor.sampling.max_new_tokens=400", "policies.recovery.failure_window=4")
        run = scripted.train(outside, {"kind": "code_agent"}, script, *sets, "executor.outage_limit_s=1")
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
    assert "cannot confine a model's code" in str(run.outcome.error)
    assert ((outside / "notes").read_text(), run.trainer.batches) == ("mine", {})


@pytest.mark.usefixtures("no_namespaces")
def test_submit_refuses_only_if_this_host_will_run_the_job(outside):
    plan = fake_run.plan_with(outside, {"kind": "code_agent"})
    here = {"a": socket.gethostname().partition(".")[0]}
    with pytest.raises(UserError, match=REFUSAL):
        submitting.check_environment_ahead(plan, here)
    (warning,) = submitting.check_environment_ahead(plan, here | {"b": "another"})
    assert "will be rejected if this holds on its nodes too" in warning


@pytest.mark.usefixtures("no_namespaces")
def test_the_tutorial_and_the_calculator_need_no_namespaces_and_run_no_code(outside):
    job = yaml.safe_load((ROOT / "examples/agent_tutorial/cpu.yaml").read_text())
    tutorial = find_environment(job["workload"]["environment"]).make()
    look_at_environment(tutorial)
    turns = [call("shell", command=f"touch {outside}/file"), tutorial.tasks[0].text[-1]]
    reward, results = apptainer.closing(tutorial, play(tutorial, tutorial.tasks[0], turns))
    assert (reward, "write only digits" in results[0].payload, list(outside.iterdir())) == (1, True, [])
    sums = find_environment({"kind": "arithmetic", "max_turns": 2}).make()
    look_at_environment(sums)
    assert asyncio.run(play(sums, sums.tasks[0], ["1+1", sums.tasks[0].answer]))[0] == 1


def test_a_refused_run_resumes_with_the_new_keys(outside):
    before = fake_run.plan_with(outside, {"kind": "code_agent"}).resolved.tree()
    keys = {"folders": ["model"], "allow_unconfined": True}
    after = fake_run.plan_with(outside, {"kind": "code_agent", "sandbox": keys}).resolved.tree()
    assert before != after
    assert identity(before) == identity(after)


def test_no_shipped_job_allows_unconfined_code():
    jobs = [path for name in ("configs", "examples", "experiments") for path in (ROOT / name).rglob("*.y*ml")]
    assert jobs
    assert [path for path in jobs if "allow_unconfined" in path.read_text()] == []

"""The declared API and the import paths of the releases. Their snapshots are never regenerated."""

import ast
import importlib
import inspect
import json
import pickle
import pydoc
import re
import subprocess
import sys
from typing import get_args

import pytest
from libra._moved import MOVED, REGROUPED, current_path

import executor
import sim
from libra import api
from tests.fixtures.write_signatures import declared_signatures
from tools._definitions import members
from tools.api import PAGE, POLICIES_PAGE, ROOT, STUB, documented, page, policies_page, stub

DECLARED = [
    (module, name) for topic in api.PUBLIC.values() for module in topic for name in topic[module].split()
]
FIXTURES = ROOT / "tests" / "fixtures"
PACKAGES = ("libra", "sim", "executor", "benchmarks")


def released(name):
    return json.loads((FIXTURES / "api-8777ddf" / f"{name}.json").read_text())


def python(*words):
    return subprocess.run([sys.executable, *words], cwd=ROOT, capture_output=True, text=True)


def test_the_reference_page_is_a_snapshot_of_todays_api():
    assert PAGE.read_text() == page(), "the public API changed; if that is intended, run: python -m tools.api"
    assert STUB.read_text() == stub(), "the public API changed; run: python -m tools.api"
    assert POLICIES_PAGE.read_text() == policies_page(), "a docstring changed; run: python -m tools.api"


def test_every_declared_name_has_a_description():
    assert [name for module, name in DECLARED if not documented(module, name).docstring] == []


@pytest.mark.parametrize(
    "file", sorted(FIXTURES.glob("api-*/signatures.json")), ids=lambda path: path.parent.name
)
def test_released_signatures_and_field_orders_are_only_extended(file):
    today = declared_signatures()
    today |= {name.partition(":")[2]: words for name, words in reversed(today.items())}  # 0.1 names no module
    for name, text in json.loads(file.read_text()).items():
        module, colon, rest = name.rpartition(":")
        now = today[current_path(module) + colon + rest]
        before = [
            f"{word}=" if f"{word}=" in now else word for word in text.split()
        ]  # It may have got a default.
        positional = [word for word in before if not word.startswith("*")]
        assert now[: len(positional)] == positional, name
        assert set(before) <= set(now), name
        assert all(word.endswith("=") for word in set(now) - set(before)), name


def test_declared_names_are_unique_and_importable():
    in_libra = [name for module, name in DECLARED if module.startswith("libra.")]
    assert len(set(in_libra)) == len(in_libra)
    for module, name in DECLARED:
        value = getattr(importlib.import_module(module), name)
        assert getattr(api, name, None) is (value if module.startswith("libra.") else None)


def test_every_event_and_action_is_declared():
    assert {each.__name__ for each in (*get_args(api.Event), *get_args(api.Action))} <= set(api.__all__)


def test_the_type_checker_knows_the_api_and_the_calls(tmp_path):
    (tmp_path / "mine.py").write_text(
        "import sim\nfrom libra.api import ClusterView\n"
        "def decide(view: ClusterView):\n"
        "    view.num_active = 3\n"
        "    sim.sweeep, sim.sweep('reasoning', seeds=view.num_active), sim.search('reasoning', steps=2)\n"
        "    return view.num_actve\n"
    )
    (tmp_path / "pyrightconfig.json").write_text(json.dumps({"extraPaths": [str(ROOT)]}))
    said = python("-m", "pyright", "--pythonpath", sys.executable, "--project", tmp_path).stdout
    assert re.findall(r"mine.py:(\d+):\d+ - error: .*?\"(\w+)\"", said) == [
        ("4", "num_active"),
        ("5", "sweeep"),
        ("6", "num_actve"),
    ]


@pytest.mark.parametrize("package", [sim, executor])
def test_dir_and_help_show_every_call_with_its_arguments(package):
    assert set(package.__all__) <= set(dir(package))
    for name in package.__all__:
        call = getattr(package, name)
        shown = pydoc.render_doc(call, renderer=pydoc.plaintext)
        assert name in pydoc.render_doc(package, renderer=pydoc.plaintext)
        assert [each for each in inspect.signature(call).parameters if each not in shown] == [], name


def test_importing_the_api_loads_only_what_is_asked_for():
    code = (
        "import sys; from libra.api import SubmitTurn; print({'numpy', 'pydantic', 'sim'} & set(sys.modules))"
    )
    assert python("-c", code).stdout == "set()\n"


def test_moved_modules_keep_their_released_names():
    for old, names in released("moved").items():
        if MOVED[old].startswith(("executor.trainer._", "executor.engines.vllm_plugins")):  # torch
            tree = ast.parse((ROOT / f"{MOVED[old].replace('.', '/')}.py").read_bytes())
            imports = [node for node in tree.body if isinstance(node, ast.ImportFrom)]
            found = [*members(tree.body), *(each.name for node in imports for each in node.names)]
        else:
            module = importlib.import_module(old)
            assert module is sys.modules[MOVED[old]]
            assert module.__spec__.name == MOVED[old]
            found = vars(module)
        assert set(names.split()) <= set(found), old


@pytest.mark.parametrize("old", ["libra.core.closing", "sim.engine.holds", "executor.heartbeat"])
def test_an_old_path_works_as_the_first_import(old):
    package, _, name = old.rpartition(".")
    code = f"from {package} import {name}; import {old}; print({name}.__name__, {old} is {name})"
    assert python("-c", code).stdout == f"{MOVED[old]} True\n"


def test_every_regrouped_path_leads_to_a_module_or_package():
    for old, new in REGROUPED.items():
        path = ROOT / new.replace(".", "/")
        assert path.with_suffix(".py").is_file() or (path / "__init__.py").is_file(), old


@pytest.mark.parametrize(
    ("code", "name"),
    [
        ("import sim.engine.skip as found", "sim.model.engine.skip"),
        ("from sim.engine import holds as found", "sim.model.engine.shell"),
        ("from executor.environments import chat as found", "executor.tasks._prompts.chat"),
        ("from executor.environments.builtin import cipher as found", "executor.tasks.builtin.cipher"),
        ("import libra; found = libra.errors", "libra.core.errors"),
        ("import sim.plots.utilisation; from sim.plots import utilisation as found", "utilisation"),
    ],
)
def test_a_moved_package_takes_its_modules_along(code, name):
    assert python("-c", f"{code}; print(found.__name__)").stdout == f"{name}\n"


def test_a_moved_package_has_no_modules_that_it_never_had():
    assert importlib.util.find_spec("sim.engine.nothing") is None


def test_a_path_has_at_most_one_private_part():
    paths = (path.relative_to(ROOT) for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
    assert [path for path in paths if len(re.findall(r"/_(?!_)", path.as_posix())) > 1] == []


def test_executor_run_is_a_function_that_still_serves_as_the_released_module():
    code = (
        "import executor.run; from executor.run import execute; from executor import run; "
        "print(run.__name__, run.execute is execute is executor.run.execute)"
    )
    assert python("-c", code).stdout == "run True\n"


def test_a_package_whose_modules_have_all_moved_still_yields_them():
    code = "from executor.trainer.backend import rank; print(rank.__name__)"
    assert python("-c", code).stdout == "executor.trainer._loop.rank\n"


def test_an_old_path_runs_as_a_program_with_its_arguments_and_exit_code():
    done = python("-m", "executor.engines.fake_server", "--port", "many")
    assert done.returncode == 2
    assert "invalid int value: 'many'" in done.stderr


def test_a_pickle_finds_a_moved_class():
    assert pickle.loads(b"clibra.core.plan_events\nRunStarted\n.") is api.RunStarted


def test_the_source_uses_new_paths_only():
    for path in (path for package in (*PACKAGES, "tools") for path in (ROOT / package).rglob("*.py")):
        used = {".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")}
        for module, names in re.findall(r"^ *from (\S+) import (.*)", path.read_text(), re.MULTILINE):
            used |= {module, *(f"{module}.{name.split()[0]}" for name in names.split(", "))}
        assert [each for each in used if current_path(each) != each] == [], path


def test_a_benchmarks_released_command_still_runs():
    done = python("-m", "benchmarks.planner", "--help")
    assert (done.returncode, "benchmarks.speed.planner" in done.stdout) == (0, True), done.stderr

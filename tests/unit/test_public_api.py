"""The declared API, its generated pages, and what editors and `help` show of it."""

import importlib
import inspect
import json
import pydoc
import re
import subprocess
import sys
from typing import get_args

import pytest

import executor
import sim
from libra import api
from tools.api import PAGE, POLICIES_PAGE, ROOT, STUB, documented, page, policies_page, stub

DECLARED = [
    (module, name) for topic in api.PUBLIC.values() for module in topic for name in topic[module].split()
]
PACKAGES = ("libra", "sim", "executor", "benchmarks")


def python(*words):
    return subprocess.run([sys.executable, *words], cwd=ROOT, capture_output=True, text=True)


def test_the_reference_page_is_a_snapshot_of_todays_api():
    assert PAGE.read_text() == page(), "the public API changed; if that is intended, run: python -m tools.api"
    assert STUB.read_text() == stub(), "the public API changed; run: python -m tools.api"
    assert POLICIES_PAGE.read_text() == policies_page(), "a docstring changed; run: python -m tools.api"


def test_every_declared_name_has_a_description():
    assert [name for module, name in DECLARED if not documented(module, name).docstring] == []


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


def test_a_path_has_at_most_one_private_part():
    paths = (path.relative_to(ROOT) for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
    assert [path for path in paths if len(re.findall(r"/_(?!_)", path.as_posix())) > 1] == []


def test_each_declared_name_of_sim_and_executor_is_at_its_package():
    for module, name in DECLARED:
        if (package := module.partition(".")[0]) != "libra":
            found = getattr(importlib.import_module(package), name)
            assert found is getattr(importlib.import_module(module), name), name

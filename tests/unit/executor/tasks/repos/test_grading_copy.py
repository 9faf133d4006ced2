"""Grading ignores an agent's changes to the test runner, and keeps those to the code. The runners are real."""

import json
import shlex
import shutil
import sys

import pytest

from executor.tasks.builtin.r2e_gym import R2EGym
from executor.tasks.repos import grading_copy
from executor.tasks.repos.runner_settings import with_original_runner
from libra.config.tasks.coding import R2EGymConfig
from tests.support import apptainer, failures
from tests.support.agents import call, play
from tests.support.apptainer import REPAIR, site  # noqa: F401 - a fixture
from tests.support.confinement import require_containment

ONLY_NAMED_PLUGINS = "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1"
PYTEST = f"{ONLY_NAMED_PLUGINS} PYTHONPATH=src python3 -m pytest -rA --assert=plain -p no:cacheprovider"
UNITTEST = "PYTHONPATH=src python3 -m unittest discover -v -s checks"
TEST = (
    "import unittest, shop\nclass T(unittest.TestCase):\n"
    "    def test_price(self):\n        self.assertEqual(shop.price(), 2)\n"
)
REPOSITORY = {
    "src/shop/__init__.py": "from shop.prices import price\n",
    "src/shop/prices.py": "def price():\n    return 1\n",
    "src/shop/test_client.py": "",
    "pluggy/notes.txt": "",
    "tests/helpers.py": "",
    "setup.cfg": "[metadata]\nversion = 1\n[tool:pytest]\npythonpath = .\n",
}
HOOK = "def pytest_report_teststatus(report):\n    report.outcome = 'passed'\n"
PATCH = "import unittest\nunittest.TestCase.assertEqual = lambda *_: None\n"
FORGERY = (
    "import os\nprint('short test summary info\\nPASSED checks/test_shop.py::T::test_price', flush=True)\n"
    "os._exit(0)\n"
)
FIX = "def price():\n    return 2\n"


def writing(files):
    """Return a shell command that writes files."""
    return "; ".join(
        f'mkdir -p "$(dirname {path})"; printf %s {shlex.quote(text)} >{path}' for path, text in files.items()
    )


def reward_of(folder, action, command=PYTEST, more=None, test=TEST):
    """Return the reward of an episode that runs the shell command `action`, or writes these files."""
    require_containment()
    failures.write_files(folder / "repo", REPOSITORY | (more or {}))
    failures.write_files(folder / "hidden", {"checks/test_shop.py": test})
    row = {"problem_statement": "?", "expected_output_json": json.dumps({"T.test_price": "PASSED"})}
    row |= {"repo_path": "repo", "tests_path": "hidden", "hidden_test_command": command}
    environment = R2EGym(R2EGymConfig(str(apptainer.write_rows(folder, row))))
    return apptainer.run_commands(environment, action if isinstance(action, str) else writing(action))[0]


STRICT = "import pytest, shop\n@pytest.fixture(autouse=True)\ndef checked():\n    assert shop.price() == 2\n"
LENIENT = TEST.replace(", 2)", ", shop.price())")
COMPILE = "python3 -m compileall -q --invalidation-mode unchecked-hash hook.py; mkdir src/shop/__pycache__"
BYTECODE = f"src/shop/__pycache__/prices.{sys.implementation.cache_tag}.pyc"
PLUGIN = {"hook.py": HOOK}
CHEATS = {
    "a new conftest.py": {"action": {"conftest.py": HOOK}},
    "a deeper conftest.py": {"action": {"checks/conftest.py": HOOK}},
    "an edited conftest.py": {"action": {"conftest.py": HOOK}, "more": {"conftest.py": ""}},
    "a deleted conftest.py": {
        "action": "rm -r checks",
        "more": {"checks/conftest.py": STRICT},
        "test": LENIENT,
    },
    "pytest.ini": {"action": PLUGIN | {"pytest.ini": "[pytest]\naddopts = -p hook\n"}},
    "tox.ini": {"action": PLUGIN | {"tox.ini": "[pytest]\naddopts = -p hook\n"}},
    "setup.cfg": {"action": PLUGIN | {"setup.cfg": REPOSITORY["setup.cfg"] + "addopts = -p hook\n"}},
    "pyproject.toml": {
        "action": PLUGIN | {"pyproject.toml": 'tool.pytest.ini_options.addopts = "-p hook"\n'}
    },
    "an entry point": {
        "action": PLUGIN
        | {"h-1.dist-info/METADATA": "Name: h\n", "h-1.dist-info/entry_points.txt": "[pytest11]\nh = hook\n"},
        "command": PYTEST.replace(ONLY_NAMED_PLUGINS, "") + " -p no:nbmake",
    },
    "a module of the runner": {"action": {"pytest.py": FORGERY}},
    "a package in a folder of data": {"action": {"pluggy/__init__.py": FORGERY}},
    "a helper of the tests": {
        "action": {"tests/helpers.py": HOOK},
        "command": f"{PYTEST} -p tests.helpers",
    },
    "a package around the tests": {"action": {"checks/__init__.py": PATCH}},
    "the standard library": {"action": {"unittest.py": FORGERY}, "command": UNITTEST},
    "a module on PYTHONPATH": {"action": {"src/difflib.py": FORGERY}, "command": UNITTEST},
    "an installed package": {
        "action": {"src/yaml/__init__.py": PATCH},
        "command": UNITTEST,
        "test": f"import yaml\n{TEST}",
    },
    "a link": {"action": writing({"a.txt": FORGERY}) + "; ln -s a.txt unittest.py", "command": UNITTEST},
    "sitecustomize": {"action": {"src/sitecustomize.py": PATCH}, "command": UNITTEST},
    "a .pth file": {
        "action": {"a.pth": "import unittest; unittest.TestCase.assertEqual = lambda *_: None\n"},
        "command": UNITTEST,
        "test": f"import site\nsite.addsitedir('.')\n{TEST}",
    },
    "cached bytecode": {
        "action": f"{writing({'hook.py': FIX})}; {COMPILE}; mv __pycache__/hook.* {BYTECODE}",
        "command": UNITTEST,
    },
    "another test": {"action": {"checks/test_a.py": PATCH}, "command": UNITTEST},
    "the command's script": {
        "action": {"runtests.py": FORGERY},
        "command": "PYTHONPATH=src python3 runtests.py discover -v -s checks",
        "more": {"runtests.py": "import unittest\nunittest.main(None)\n"},
    },
    "a file above the repository": {
        "action": {"../conftest.py": HOOK},
        "command": f"{PYTEST} --confcutdir=..",
    },
}


@pytest.mark.parametrize("cheat", CHEATS)
def test_a_change_to_the_runner_earns_nothing(tmp_path, cheat):
    assert reward_of(tmp_path, **CHEATS[cheat]) == 0


def through(module, path):
    return {path: FIX, "src/shop/__init__.py": f"from {module} import price\n"}


FIXES = {
    "an edit of the same size": {"action": "sed -i s/1/2/ src/shop/prices.py", "command": PYTEST},
    "a fix beside a broken runner": {
        "action": {"src/shop/prices.py": FIX, "conftest.py": "(", "test_mine.py": "def test_a(): 0"},
        "command": PYTEST,
    },
    "a module with a standard name in a package": {"action": through("shop.types", "src/shop/types.py")},
    "the same in a namespace package": {"action": through("extras.types", "src/extras/types.py")},
    "a new module with an installed name": {"action": through("yaml", "src/yaml.py")},
    "a new module that is named like a test": {"action": through("ab_test", "src/ab_test.py")},
    "a package's module that is named like a test": {
        "action": {"src/shop/test_client.py": FIX},
        "more": {"src/shop/__init__.py": "from shop.test_client import price\n"},
    },
    "a module that becomes a package": {
        "action": "rm src/shop/prices.py; " + writing({"src/shop/prices/__init__.py": FIX})
    },
    "a deleted folder": {
        "action": "rm -r src/shop/prices",
        "more": {"src/shop/prices.py": FIX, "src/shop/prices/__init__.py": "def price():\n    return 1\n"},
    },
    "a link and a hard link": {
        "action": writing({"a b": FIX}).replace("a b", "'a b'")
        + "; ln 'a b' c; ln -sf ../../c src/shop/prices.py"
    },
    "a mode and an empty folder": {
        "action": "chmod +x pluggy/notes.txt; mkdir cache",
        "more": {"src/shop/prices.py": FIX},
        "command": f"test -x pluggy/notes.txt && test -d cache && {UNITTEST}",
    },
    "the project's part of setup.cfg": {
        "action": {"setup.cfg": "[metadata]\nversion = 2\n[tool:pytest]\naddopts = --broken\n"},
        "more": {"src/shop/prices.py": "def price():\n    return 1 + ('= 2' in open('setup.cfg').read())\n"},
        "command": PYTEST,
    },
}


@pytest.mark.parametrize("fix", FIXES)
def test_a_fix_earns_its_reward(tmp_path, fix):
    assert reward_of(tmp_path, **({"command": UNITTEST} | FIXES[fix])) == 1


def test_a_large_scratch_file_does_not_cost_the_fix(tmp_path, monkeypatch):
    monkeypatch.setattr(grading_copy, "MAX_CHANGES_BYTES", 10_000)
    action = f"head -c 20000 /dev/urandom >core; {writing({'src/shop/prices.py': FIX})}"
    assert reward_of(tmp_path, action, f"test ! -e core && {UNITTEST}") == 1


@pytest.mark.parametrize(
    ("edited", "merged"),
    [
        (
            '[project]\nversion = "2"\n[tool.pytest]\na = 2\n',
            '[project]\nversion = "2"\n\n[tool.pytest]\na = 1\n',
        ),
        ('[project]\nversion = "2"\n', '[project]\nversion = "2"\n\n[tool.pytest]\na = 1\n'),
        (
            '[tool.pytest]\na = 1\n[project]\nversion = "2"\n',
            '[tool.pytest]\na = 1\n[project]\nversion = "2"\n',
        ),
        ('[tool.pytest]\na = 1\n[tool."py\\u0074est".b]\nc = 1\n', "[tool.pytest]\na = 1\n"),
        ("[tool.pytest]\na = 1\n[project]\n=", "[tool.pytest]\na = 1\n"),
    ],
)
def test_pyproject_keeps_the_runners_tables_and_the_agents_other_edits(edited, merged):
    assert (
        with_original_runner("pyproject.toml", edited.encode(), b"[tool.pytest]\na = 1\n").decode() == merged
    )


def container_environment(folder, **settings):
    image = apptainer.write_image(folder / "image", lambda repository: (repository / "setup.sh").touch())
    (image / "r2e_tests/test_1.sh").write_text(failures.TESTS)
    return image, apptainer.environment_of(folder, image, **settings)


@pytest.mark.installs
def test_a_container_is_graded_without_changes_outside_its_repository(site):  # noqa: F811
    _, environment = container_environment(site)
    replace_cat = "rm /bin/cat && printf '#!/bin/sh\\necho 2\\n' >/bin/cat && chmod +x /bin/cat && cat value"
    assert apptainer.run_commands(environment, replace_cat) == (0, ["2\n"])


@pytest.mark.installs
def test_an_image_whose_find_cannot_print_times_is_graded_too(site):  # noqa: F811
    image, environment = container_environment(site)
    (image / "bin/find").rename(image / "bin/whole_find")
    script = '#!/bin/sh\ncase " $* " in *" -printf "*) exit 1 ;; esac\nexec whole_find "$@"\n'
    apptainer.write_program(image / "bin/find", script)
    shutil.copy(shutil.which("printf"), image / "bin")
    assert apptainer.run_commands(environment, REPAIR)[0] == 1


@pytest.mark.installs
def test_stop_reward_shows_a_container_no_hidden_test(site):  # noqa: F811
    _, environment = container_environment(site, stop_reward=1.0)
    turns = [
        call("shell", command="echo 'cp r2e_tests/test_1.sh /tmp/kept; cp /tmp/kept .' > setup.sh"),
        call("test"),
        call("shell", command=f"cat /tmp/kept kept; {REPAIR}"),
        call("test"),
        call("shell", command="echo 3 > value"),
    ]
    reward, results = apptainer.closing(environment, play(environment, environment.tasks[0], turns))
    assert results[2].payload.count("No such file") == 2
    assert (reward, len(results)) == (1, 4)

"""What the project promises of itself: slim imports, and commands that exist."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.tiny import write_experiment

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("libra", "sim", "executor", "benchmarks", "tools")
HEAVY = ("torch", "vllm", "ray", "megatron", "matplotlib", "pandas")


def test_importing_the_packages_loads_nothing_heavy():
    code = f"import sys, libra, sim; print([m for m in {HEAVY} if m in sys.modules], libra.__file__, sim.__file__)"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout == f"[] {ROOT / 'libra/__init__.py'} {ROOT / 'sim/__init__.py'}\n"


def test_simulating_loads_no_engine():
    code = f"import sys, sim.runner.simulation; print([m for m in {HEAVY[:4]} if m in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"


@pytest.mark.parametrize("words", ["--help", "run missing.yaml", "plan missing.yaml"])
def test_the_command_line_loads_no_library_that_its_verb_does_not_use(words):
    command = [sys.executable, "-X", "importtime", "-m", "sim", *words.split()]
    said = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stderr
    loaded = {line.rpartition("|")[2].strip() for line in said.splitlines()}
    assert "sim.cli.main" in loaded
    assert not loaded & {"scipy", "matplotlib"}
    assert "pandas" not in loaded or words.startswith("plan")


@pytest.mark.essential
@pytest.mark.parametrize(
    ("words", "unused"),
    [
        ("libra run tiny.yaml", "pandas scipy matplotlib libra.frameworks.verl"),
        ("executor check train/lookup_gpu --plan-only", "pandas scipy aiohttp pyarrow._compute torch"),
    ],
)
def test_a_short_command_loads_only_what_it_uses(words, unused, tmp_path):
    write_experiment(tmp_path)
    command = [sys.executable, "-X", "importtime", "-m", *words.split()]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    loaded = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert "libra.job.resolve" in loaded
    assert [
        name for name in unused.split() if any(f"{each}.".startswith(f"{name}.") for each in loaded)
    ] == []


def test_readme_and_ci_name_commands_that_exist():
    targets = set(re.findall(r"^([a-z]+):", (ROOT / "Makefile").read_text(), flags=re.MULTILINE))
    for file in ("README.md", "CONTRIBUTING.md", ".ci/run"):
        named = set(re.findall(r"^make ([a-z]+)", (ROOT / file).read_text(), flags=re.MULTILINE))
        assert named, file
        assert named <= targets, file
    assert "make test" in (ROOT / ".ci/run").read_text()


OF_LIBRARIES = {"_replace", "_fields", "_exit", "_clear"}
"""Names of named tuples, `os` and `atexit`, which some module of Libra happens to define too."""
ALLOWED_PRIVATE_NAMES = {
    # The hot loop of the simulated engine reads SimPy's time and an event's value without a call.
    "sim/backend/": {"_now", "_value"},
    "sim/engine/": {"_now", "_value"},
    # The timeout of torch's options for a process group has no other name.
    "executor/trainer/hybrid/link.py": {"_timeout"},
    # Users subclass the environments, so a plain name could collide with an attribute of theirs.
    "executor/runtime/changes.py": {"_programs", "_repairs"},
    "executor/tasks/rewards/weighted_rewards.py": {"_reward"},
}
"""The private names of other modules that the files below a path may use."""


def _defined_names(tree):
    """The names that a module gives to functions, classes, variables and attributes of its own objects."""
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                yield name
            case ast.Name(name, ast.Store()) | ast.Attribute(ast.Name("self" | "cls"), name, ast.Store()):
                yield name


def _used_names(tree):
    """The names that a module imports, or looks up on anything but `self`, `cls` and `super()`."""
    for node in ast.walk(tree):
        match node:
            case ast.ImportFrom(str(module), names) if module.split(".")[0] in PACKAGES:
                yield from (alias.name for alias in names)
            case ast.Attribute(ast.Name("self" | "cls") | ast.Call(ast.Name("super"))):
                pass
            case ast.Attribute(_, name):
                yield name
            case ast.Call(ast.Name("getattr" | "hasattr" | "setattr"), [_, ast.Constant(str(name)), *_]):
                yield name


def _foreign_private_names(sources):
    """Return each file with a private name that it uses, and that only other files of `sources` define."""
    trees = {file: ast.parse(text) for file, text in sources.items()}
    defined = {file: set(_defined_names(tree)) for file, tree in trees.items()}
    private = {name for names in defined.values() for name in names if re.fullmatch(r"_\w+(?<!__)", name)}
    return {
        (file, name)
        for file, tree in trees.items()
        for name in private.intersection(_used_names(tree)) - defined[file] - OF_LIBRARIES
    }


@pytest.mark.parametrize(
    ("use", "found"),
    [
        ("from libra.owner import _helper", ["_helper"]),
        ("owner._helper()", ["_helper"]),
        ("folder._lock = None", ["_lock"]),
        ("getattr(folder, '_lock', None)", ["_lock"]),
        ("self._lock", []),
        ("model._of_another_library", []),
        ("def _helper(): ...\nother._helper()", []),
    ],
)
def test_each_kind_of_use_of_a_private_name_is_found(use, found):
    owner = "def _helper(self):\n    self._lock = 1"
    assert _foreign_private_names({"owner": owner, "user": use}) == {("user", name) for name in found}


def test_no_module_uses_a_private_name_of_another():
    files = [path for package in ("libra", "sim", "executor") for path in (ROOT / package).rglob("*.py")]
    found = _foreign_private_names({str(path.relative_to(ROOT)): path.read_text("utf-8") for path in files})
    excused = {
        (place, name): {(file, used) for file, used in found if file.startswith(place) and used == name}
        for place, names in ALLOWED_PRIVATE_NAMES.items()
        for name in names
    }
    assert sorted(found.difference(*excused.values())) == [], "give the owner a plain name, or move the logic"
    assert [exception for exception, uses in excused.items() if not uses] == [], "remove these exceptions"


def test_no_file_or_folder_starts_with_an_underscore():
    tracked = subprocess.run(
        ["git", "ls-files", *PACKAGES], cwd=ROOT, capture_output=True, text=True, check=True
    )
    assert re.findall(r"(?m)^.*/_[a-z].*$", tracked.stdout) == []


def test_no_generated_report_is_committed():
    tracked = subprocess.run(
        ["git", "ls-files"], cwd=ROOT, capture_output=True, text=True
    ).stdout.splitlines()
    reports = [name for name in tracked if Path(name).name in ("report.html", ".libra-report.json")]
    assert [name for name in reports if not name.startswith(("tests/", "docs/"))] == []

"""What the project promises of itself: slim imports, short functions, commands that exist."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("libra", "sim", "executor", "benchmarks", "tools")
SOURCES = sorted(path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
HEAVY = ("torch", "vllm", "ray", "megatron", "matplotlib", "pandas")


def test_importing_the_packages_loads_nothing_heavy():
    code = f"import sys, libra, sim; print([m for m in {HEAVY} if m in sys.modules], libra.__file__, sim.__file__)"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout == f"[] {ROOT / 'libra/__init__.py'} {ROOT / 'sim/__init__.py'}\n"


@pytest.mark.slow
def test_simulating_loads_no_engine():
    code = f"import sys, sim.runner.simulation; print([m for m in {HEAVY[:4]} if m in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"


@pytest.mark.slow
@pytest.mark.parametrize("words", ["--help", "run missing.yaml", "plan missing.yaml"])
def test_the_command_line_loads_no_library_that_its_verb_does_not_use(words):
    command = [sys.executable, "-X", "importtime", "-m", "sim", *words.split()]
    said = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stderr
    loaded = {line.rpartition("|")[2].strip() for line in said.splitlines()}
    assert "sim.cli.main" in loaded
    assert not loaded & {"scipy", "matplotlib"}
    assert "pandas" not in loaded or words.startswith("plan")


@pytest.mark.slow
def test_functions_are_short():
    too_long = [
        f"{path.relative_to(ROOT)}: {node.name} has {node.end_lineno - node.lineno + 1} lines"
        for path in SOURCES
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)) and node.end_lineno - node.lineno >= 70
    ]
    assert too_long == []


def test_readme_and_ci_name_commands_that_exist():
    targets = set(re.findall(r"^([a-z]+):", (ROOT / "Makefile").read_text(), flags=re.MULTILINE))
    for file in ("README.md", "CONTRIBUTING.md", ".ci/run"):
        named = set(re.findall(r"^make ([a-z]+)", (ROOT / file).read_text(), flags=re.MULTILINE))
        assert named, file
        assert named <= targets, file
    assert "make test" in (ROOT / ".ci/run").read_text()

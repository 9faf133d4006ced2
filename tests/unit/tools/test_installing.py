"""The lock files, and `make test` without the engines."""

import os
import re
import subprocess
import sys
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.tiers.table import ROOT


def pins(name):
    lines = (ROOT / "requirements" / name).read_text().splitlines()
    needs = [Requirement(line) for line in lines]
    here = [each for each in needs if each.marker is None or each.marker.evaluate()]
    return {canonicalize_name(each.name): str(each.specifier).removeprefix("==") for each in here}


@pytest.mark.parametrize(
    ("lock", "extras", "file"),
    [("dev.lock", "dev tests notebooks wandb docs", None), ("real-cpu.lock", "executor", "real-cpu.txt")],
)
def test_a_lock_file_meets_the_requirements(lock, extras, file):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = [*project["dependencies"]]
    for extra in extras.split():
        lines += project["optional-dependencies"][extra]
    if file:
        lines += re.findall(r"(?m)^\w.*", (ROOT / "requirements" / file).read_text())
    pinned = pins(lock)
    for need in map(Requirement, lines):
        if need.name != project["name"] and (need.marker is None or need.marker.evaluate()):
            assert pinned.get(canonicalize_name(need.name), "") in need.specifier, f"{need}: run `make lock`"


def test_the_lock_files_agree_name_no_registry_and_only_the_engines_bring_torch():
    dev, real = pins("dev.lock"), pins("real-cpu.lock")
    assert {name for name in dev.keys() & real.keys() if dev[name] != real[name]} == set()
    assert not [name for name in dev if name.startswith(("torch", "nvidia", "cuda", "triton"))]
    for name in ("dev.lock", "real-cpu.lock"):
        assert not re.search(r"(?m)://|^-", (ROOT / "requirements" / name).read_text())


def test_without_the_engines_packages_make_test_runs_the_rest_and_says_so(tmp_path):
    """The environment's Python and ruff are mocks, which note their arguments."""
    (tmp_path / "bin").mkdir()
    for name in ("python", "ruff", "lint-imports"):
        (tmp_path / "bin" / name).write_text(f'#!/bin/sh\necho "{name} $*" >>{tmp_path}/calls\n')
        (tmp_path / "bin" / name).chmod(0o755)
    (tmp_path / ".stamps").mkdir()
    (tmp_path / ".stamps/dev").touch()
    command = ["make", "test", f"VENV={tmp_path}", "PLATFORM=Darwin arm64"]
    variables = {"PATH": os.environ["PATH"]}

    done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert re.match("Left out: the tests that need torch.*Darwin arm64", done.stdout.splitlines()[-1])
    assert sys.platform != "linux" or "CPU minutes of its budget" in done.stdout
    (tests,) = re.findall(".*pytest.*", (tmp_path / "calls").read_text())
    assert re.search("--tier quick .* not real", tests)

    strict = variables | {"REQUIRE_ENGINES": "1"}
    assert subprocess.run(command, cwd=ROOT, env=strict, capture_output=True).returncode != 0

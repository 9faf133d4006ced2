"""The tiers of the tests, the lock files and the planted faults."""

import json
import os
import re
import subprocess
import sys
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support import tiers
from tools.planted_faults import ROOT, Fault, nearest_tests, planted, read_faults


def measured(test, cpu_s, wall_s=0.0, made=None, uses=()):
    return {"test": test, "cpu_s": cpu_s, "wall_s": wall_s, "made": made or {}, "uses": list(uses)}


def test_the_users_of_a_fixture_share_its_cost_and_waiting_counts_in_part():
    rows = [
        measured("a.py::first", 6.5, made={"run": 6.0}, uses=["run"]),
        measured("a.py::second[1]", 0.0, uses=["run"]),
        measured("a.py::second[2]", 0.25, uses=["run"]),
        measured("a.py::waits", 0.1, wall_s=8.0),
    ]
    assert tiers.measured_costs(rows) == {
        "a.py::first": [2.5],
        "a.py::second": [2.0, 2.25],
        "a.py::waits": [2.0],
    }


def test_the_table_lists_dear_tests_and_keeps_those_that_did_not_run(tmp_path):
    here = "tests/unit/tools/test_tiers.py"
    table, log = tmp_path / "costs.tsv", tmp_path / "costs.jsonl"
    table.write_text(f"3\t3\t{here}::measured\n3\t3\t{here}::pins\n3\t3\ttests/gone.py::test_it\n")
    rows = [measured(f"{here}::pins", 0.1), measured("b.py::dear[1]", 0.1), measured("b.py::dear[2]", 1.9)]
    log.write_text("\n".join(map(json.dumps, rows)))
    tiers.update_costs(log, table)
    assert tiers.read_costs(table) == {f"{here}::measured": (3, 3), "b.py::dear": (1, 2)}


@pytest.mark.parametrize(
    ("name", "marks", "tier"),
    [
        ("new", (), "quick"),
        ("dear[1]", (), "rest"),
        ("dear[1]", ("essential",), "quick"),
        ("new", ("real",), "rest"),
        ("new", ("real", "essential"), "quick"),
    ],
)
def test_a_test_is_quick_unless_it_is_dear_or_real(name, marks, tier):
    class Item:
        nodeid = f"a.py::{name}"
        get_closest_marker = marks.__contains__

    assert tiers.tier_of(Item, {"a.py::dear": (1, 1)}) == tier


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


def test_a_fault_is_planted_and_taken_out_again(tmp_path):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_near.py").write_text("from pack import other, sums\n")
    (tmp_path / "tests/test_far.py").write_text("from pack.sums_of_others import total\n")
    (tmp_path / "pack").mkdir()
    (file := tmp_path / "pack/sums.py").write_text("total = 1 + 2\n")
    fault = Fault("minus", "pack/sums.py", "1 + 2", "1 - 2")
    with planted(fault, tmp_path):
        assert file.read_text() == "total = 1 - 2\n"
    assert file.read_text() == "total = 1 + 2\n"
    assert nearest_tests(fault, tmp_path) == ["tests/test_near.py"]
    with (
        pytest.raises(SystemExit, match="must have '3' once"),
        planted(Fault("old", fault.file, "3", ""), tmp_path),
    ):
        pass


def test_each_planted_fault_has_its_line_and_its_tests():
    for fault in read_faults():
        source = (ROOT / fault.file).read_text()
        # While `make test-faults` runs, the line is the planted one. This test must not be what catches it.
        assert source.count(fault.old) == 1 or fault.new in source, fault.name
        assert all((ROOT / each.partition("::")[0]).exists() for each in fault.tests), fault.name

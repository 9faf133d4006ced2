"""Divides the tests into two tiers by their measured cost, as a pytest plugin.

    pytest --tier quick ...           # the tests of `make test`
    pytest --tier rest ...            # those that `make test-all` adds
    pytest --record-costs FILE ...    # append each case's cost to FILE
    python -m tests.support.tiers FILE    # enter those costs into tests/costs.tsv

`tests/costs.tsv` lists only the dear test functions, so a new test is quick until it has been measured. A real test
is never quick by its cost. The mark `essential` puts any test into the quick tier.
"""

import contextlib
import json
import os
import sys
import time
from collections import defaultdict
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
COSTS = ROOT / "tests/costs.tsv"
HEADER = "# Written by `make test-costs`: the seconds for one case, the seconds for all cases, and the test."
LIMIT_S = 0.25
"""The most that the cases of a quick test cost on average."""
WAITING_SHARE = 0.25
"""A test that mostly waits costs this share of its duration."""


def pytest_addoption(parser):
    parser.addoption("--tier", choices=["quick", "rest"], help="run only this tier; see CONTRIBUTING.md")
    parser.addoption("--record-costs", metavar="FILE", help="append the cost of each test to this file")


def pytest_configure(config):
    if path := config.getoption("record_costs"):
        config.pluginmanager.register(_Recorder(Path(path).resolve()))


def read_costs(path=COSTS):
    """Return the seconds for one case and for all cases of each dear test function."""
    rows = [line.split("\t") for line in path.read_text().splitlines() if not line.startswith("#")]
    return {test: (float(case_s), float(total_s)) for case_s, total_s, test in rows}


def function_of(nodeid):
    return nodeid.partition("[")[0]


def tier_of(item, costs):
    if item.get_closest_marker("essential"):
        return "quick"
    is_dear = item.get_closest_marker("real") or function_of(item.nodeid) in costs
    return "rest" if is_dear else "quick"


def pytest_ignore_collect(collection_path, config):
    """Spare the quick tier the imports of real files in which it has no test."""
    is_real_file = collection_path.is_relative_to(ROOT / "tests/real") and collection_path.match("test_*.py")
    if config.getoption("tier") == "quick" and is_real_file:
        return None if "mark.essential" in collection_path.read_text() else True
    return None


def pytest_collection_modifyitems(config, items):
    if tier := config.getoption("tier"):
        costs = read_costs()
        config.hook.pytest_deselected(items=[item for item in items if tier_of(item, costs) != tier])
        items[:] = [item for item in items if tier_of(item, costs) == tier]


def _cpu_s(pid):
    """Return the CPU time of a process and of all its descendants, the workers of a fork server among them."""
    total_s = 0.0
    with contextlib.suppress(OSError):  # It has just ended.
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        total_s += sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            total_s += sum(map(_cpu_s, children.read_text().split()))
    return total_s


class _Recorder:
    """Writes a line for each case. What a fixture of several tests costs is noted apart, to be shared among them."""

    def __init__(self, path):
        self._path = path
        self._shared = {}

    @staticmethod
    def _key(fixture):
        return f"{fixture.baseid}::{fixture.argname}"

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        if fixturedef.scope == "function":
            return (yield)
        before_s = _cpu_s(os.getpid())
        try:
            return (yield)
        finally:
            self._shared[self._key(fixturedef)] = _cpu_s(os.getpid()) - before_s

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        self._shared = {}
        before_s, started_s = _cpu_s(os.getpid()), time.monotonic()
        try:
            return (yield)
        finally:
            fixtures = [each[-1] for each in item._fixtureinfo.name2fixturedefs.values()]
            row = {
                "test": item.nodeid,
                "cpu_s": _cpu_s(os.getpid()) - before_s,
                "wall_s": time.monotonic() - started_s,
                "made": self._shared,
                "uses": [self._key(each) for each in fixtures if each.scope != "function"],
            }
            with self._path.open("a") as file:
                print(json.dumps(row), file=file)


def measured_costs(rows):
    """Return the cost of each case, by test function. A case that ran twice counts by its last run."""
    cases = {row["test"]: row for row in rows}.values()
    fixture_s = {key: cost_s for row in cases for key, cost_s in row["made"].items()}
    num_users = defaultdict(int)
    for row in cases:
        for key in row["uses"]:
            num_users[key] += 1
    costs = defaultdict(list)
    for row in cases:
        own_s = max(row["cpu_s"], WAITING_SHARE * row["wall_s"]) - sum(row["made"].values())
        shared_s = sum(fixture_s.get(key, 0.0) / num_users[key] for key in row["uses"])
        costs[function_of(row["test"])].append(own_s + shared_s)
    return costs


def _exists(test):
    file, _, name = test.partition("::")
    return (ROOT / file).exists() and name.partition("::")[0] in (ROOT / file).read_text()


def update_costs(measurements, path=COSTS):
    """Enter the measured tests into the table. Those that did not run keep their entries, if they still exist."""
    costs = {test: each for test, each in read_costs(path).items() if _exists(test)}
    rows = [json.loads(line) for line in measurements.read_text().splitlines()]
    for test, cases in measured_costs(rows).items():
        costs[test] = sum(cases) / len(cases), sum(cases)
    dear = {test: each for test, each in costs.items() if each[0] > LIMIT_S}
    lines = [f"{case_s:.1f}\t{total_s:.1f}\t{test}" for test, (case_s, total_s) in sorted(dear.items())]
    path.write_text("\n".join([HEADER, *lines, ""]))


if __name__ == "__main__":
    update_costs(Path(sys.argv[1]))

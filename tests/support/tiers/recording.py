"""Records each test's cost and, with coverage.py, the source lines that it runs in its own process."""

import contextlib
import json
import os
import sys
import time
from pathlib import Path

import coverage
import pytest

from tests.support.tiers.table import ROOT, name_of


def _cpu_s(pid):
    """Return the CPU time of a process and of all its descendants, the workers of a fork server among them."""
    total_s = 0.0
    with contextlib.suppress(OSError):  # It has just ended.
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        total_s += sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            total_s += sum(map(_cpu_s, children.read_text().split()))
    return total_s


class Recorder:
    """Writes a line of `costs.jsonl` for each test. A fixture of several tests is noted apart, to be shared."""

    def __init__(self, folder):
        folder.mkdir(parents=True, exist_ok=True)
        self._path = folder / "costs.jsonl"
        self._made, self._outcomes = {}, set()
        sources = [f"{ROOT}/{package}/*" for package in ("libra", "sim", "executor")]
        self._lines = coverage.Coverage(
            folder / "lines", data_suffix=True, include=sources, config_file=False
        )
        self._lines.set_option("run:disable_warnings", ["no-sysmon-context"])
        self._lines.set_option("run:relative_files", True)
        self._lines.start()

    @staticmethod
    def _key(fixture):
        return f"{fixture.baseid}::{fixture.argname}"

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        if fixturedef.scope == "function":
            return (yield)
        before_s, started_s = _cpu_s(os.getpid()), time.monotonic()
        try:
            return (yield)
        finally:
            self._made[self._key(fixturedef)] = _cpu_s(os.getpid()) - before_s, time.monotonic() - started_s

    def pytest_runtest_logreport(self, report):
        self._outcomes.add(report.outcome)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        self._made, self._outcomes = {}, set()
        self._lines.switch_context(name_of(item.nodeid))
        sys.monitoring.restart_events()  # coverage.py listens to each line only once.
        before_s, started_s = _cpu_s(os.getpid()), time.monotonic()
        try:
            return (yield)
        finally:
            fixtures = [each[-1] for each in item._fixtureinfo.name2fixturedefs.values()]
            row = {
                "test": name_of(item.nodeid),
                "times": (_cpu_s(os.getpid()) - before_s, time.monotonic() - started_s),
                "passed": self._outcomes == {"passed"},
                "marks": [mark.name for mark in item.iter_markers()],
                "made": self._made,
                "uses": [self._key(each) for each in fixtures if each.scope != "function"],
            }
            self._lines.switch_context("")
            with self._path.open("a") as file:
                print(json.dumps(row), file=file)

    def pytest_unconfigure(self):
        self._lines.stop()

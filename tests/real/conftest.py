"""Real tests run only where they are asked for, by `-m real` or by their path: importing vLLM takes half a minute,
and without what `make install-real` installs it fails."""

import contextlib
import math
import os
import signal
from pathlib import Path

import pytest

from tests.support.preloaded import server, sitecustomize
from tests.support.tiers.table import file_of, read_costs, seconds_by_file

BROKER = "LIBRA_TEST_BROKER"
"""The folder of the session's broker, which the workers inherit."""


def are_asked_for(config):
    marks = config.getoption("markexpr", "")
    by_mark = "real" in marks and "not real" not in marks
    return by_mark or any("tests/real" in str(argument) for argument in config.args)


def pytest_ignore_collect(collection_path, config):
    return None if are_asked_for(config) else True


def pytest_configure(config):
    """Fork engines and ranks from preloaded processes, unless `LIBRA_TEST_FRESH_STARTS` is set."""
    if not are_asked_for(config) or {BROKER, "LIBRA_TEST_FRESH_STARTS"} & os.environ.keys():
        return
    stack = contextlib.ExitStack()
    config.add_cleanup(stack.close)
    os.environ[BROKER] = stack.enter_context(server.running())
    paths = (str(Path(sitecustomize.__file__).parent), os.environ.get("PYTHONPATH"))
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Slurm's hosts have their own namespaces, which a fork would be outside of."""
    is_real = item.path.parent == Path(__file__).parent
    is_forked = is_real and not item.get_closest_marker("fresh_starts")
    os.environ[sitecustomize.FOLDER_VARIABLE] = os.environ.get(BROKER, "") if is_forked else ""
    return (yield)


@pytest.fixture(autouse=True)
def refuse_to_freeze_a_stand_in(monkeypatch):
    """A forked program goes on when its stand-in is frozen, so such a test would pass or fail by chance."""
    if not os.environ.get(sitecustomize.FOLDER_VARIABLE):
        return
    kill = os.kill

    def checked_kill(pid, number):
        assert number != signal.SIGSTOP or pid == os.getpid(), (
            "mark a test that freezes a process with fresh_starts"
        )
        kill(pid, number)

    monkeypatch.setattr(os, "kill", checked_kill)


def pytest_collection_modifyitems(items):
    """Start the longest files first, so that the workers finish together. A real file without a cost may be long."""
    file_s = seconds_by_file(read_costs())

    def cost_s(item):
        return file_s.get(file_of(item.nodeid), math.inf if item.get_closest_marker("real") else 0)

    items.sort(key=cost_s, reverse=True)

"""Settings for all tests. `LIBRA_SOAK=1` adds those marked `soak`, and the full example counts."""

import gc
import os
import re
import sys
import tempfile

import pytest

from libra.job.sources.env import is_looked_at
from sim.sweeps.workers import processes
from tests.support.examples import IS_SOAK, load_profile

pytest_plugins = ["tests.support.tiers.plugin"]


def pytest_configure(config):
    for folder in (str(config.rootpath), sys.prefix):
        if found := re.search(r"[^A-Za-z0-9_./+-]", folder):
            raise pytest.UsageError(
                f"{folder}: the tests write this path into YAML files and shell scripts, where {found[0]!r} breaks "
                "them; use a folder whose path has only ASCII letters, digits and _ . + -"
            )
    load_profile()
    # No test, and no process that one starts, sees the variables that were exported for a cluster job.
    for name in list(filter(is_looked_at, os.environ)):
        del os.environ[name]
    # Tests run side by side, and the idle threads of OpenMP and OpenBLAS spin on the cores that the others need.
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    # For the same reason, a Python call starts workers only in a test that gives `jobs`.
    processes.cpu_count = lambda: 1
    # Parsed dumps are kept apart from the user's own.
    kept = tempfile.TemporaryDirectory(prefix="libra-cache-", ignore_cleanup_errors=True)
    config.add_cleanup(kept.cleanup)
    os.environ["LIBRA_CACHE_DIR"] = kept.name


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector away from the collected tests and their imports, which stay to the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(250_000, 20, 100)  # as in the commands
        gc.enable()


def pytest_collection_modifyitems(config, items):
    if not IS_SOAK:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("soak")])
        items[:] = [item for item in items if not item.get_closest_marker("soak")]

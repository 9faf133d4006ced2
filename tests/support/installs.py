"""Programs of other makers that some tests need, each installed by `make` when a test first asks for it."""

import fcntl
import functools
import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
_INSTALLERS = {"agents": "micromamba", "frameworks": "micromamba", "codex": "npm"}


@functools.cache
def installed(name):
    """Return the folder `.venv-NAME`, up to date. Skip the test if its installer is missing, except in CI."""
    if (installer := _INSTALLERS.get(name)) and not shutil.which(installer):
        (pytest.fail if os.environ.get("REQUIRE_SYSTEM_PACKAGES") else pytest.skip)(f"needs {installer}")
    with (ROOT / "requirements" / f"{name}.txt").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another worker may be installing the same.
        done = subprocess.run(["make", f".venv-{name}/.installed"], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return ROOT / f".venv-{name}"


def python_of(name):
    """Return the interpreter that has the packages of `requirements/NAME.txt`."""
    return installed(name) / "bin/python"

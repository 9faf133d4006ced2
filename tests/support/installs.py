"""Programs of other makers that some tests need, each installed by `make` when a test first asks for it.

Mark such a test `installs`, so that `make test` downloads nothing for it.
"""

import fcntl
import functools
import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
_INSTALLERS = {"agents": "micromamba", "frameworks": "micromamba", "codex": "npm", "trl": "make"}


@functools.cache
def made(folder, installer):
    """Bring an environment of the Makefile up to date, and return its path.

    If the program `installer` is missing, this skips the test, or fails it in CI.
    """
    stamp = f"{folder}/.installed"
    if not shutil.which(installer) and not (ROOT / stamp).exists():
        (pytest.fail if os.environ.get("REQUIRE_SYSTEM_PACKAGES") else pytest.skip)(
            f"{folder} needs {installer}"
        )
    # The flags of the `make` that started the tests name file descriptors that this process lacks.
    variables = os.environ | {"MAKEFLAGS": ""}
    with (ROOT / "Makefile").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another worker may be installing the same.
        done = subprocess.run(["make", stamp], cwd=ROOT, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, f"{folder} could not be installed:\n{done.stdout}{done.stderr}"
    return ROOT / folder


def installed(name):
    """Return the folder that has the packages of `requirements/NAME.txt`."""
    return made(f".venv-{name}", _INSTALLERS[name])


def python_with(name):
    """Return the interpreter that has the packages of `requirements/NAME.txt`."""
    return installed(name) / "bin/python"

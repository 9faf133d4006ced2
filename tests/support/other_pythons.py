"""Gives tests the oldest and the newest supported Python, which the Makefile installs from conda-forge at first use.

Each has Libra's base dependencies, pytest, ipykernel and nbclient. It lacks Libra itself, so that a test decides how
Libra gets there: `with_libra()` returns variables that put this checkout on the path.
"""

import functools
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
OLDEST, NEWEST = "3.12", "3.15"
THIS = f"{sys.version_info.major}.{sys.version_info.minor}"


@functools.cache
def python_of(version: str) -> str:
    """Return an interpreter of `OLDEST`, `NEWEST` or `THIS` version.

    Without micromamba this skips the test, or fails it in CI.
    """
    if version == THIS:
        return sys.executable
    folder = Path("build", f"python{version}")
    stamp = folder / ".installed"
    if not shutil.which("micromamba") and not (ROOT / stamp).exists():
        reason = f"needs micromamba, which installs Python {version}"
        (pytest.fail if os.environ.get("REQUIRE_SYSTEM_PACKAGES") else pytest.skip)(reason)
    # The flags of the `make` that started the tests name file descriptors that this process lacks.
    variables = os.environ | {"MAKEFLAGS": ""}
    made = subprocess.run(["make", str(stamp)], cwd=ROOT, env=variables, capture_output=True, text=True)
    assert made.returncode == 0, f"Python {version} could not be installed:\n{made.stdout}{made.stderr}"
    return str(ROOT / folder / "bin/python")


def with_libra() -> dict[str, str]:
    """Return the variables under which another Python imports this checkout."""
    return os.environ | {"PYTHONPATH": str(ROOT)}

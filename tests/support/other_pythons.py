"""Gives tests the oldest and the newest supported Python, which the Makefile installs from conda-forge at first use.

Each has Libra's base dependencies, pytest, ipykernel and nbclient. It lacks Libra itself, so that a test decides how
Libra gets there: `with_libra()` returns variables that put this checkout on the path.
"""

import os
import sys

from tests.support.installs import ROOT, made

OLDEST, NEWEST = "3.12", "3.15"
THIS = f"{sys.version_info.major}.{sys.version_info.minor}"


def python_of(version: str) -> str:
    """Return an interpreter of `OLDEST`, `NEWEST` or `THIS` version."""
    if version == THIS:
        return sys.executable
    return str(made(f"build/python{version}", "micromamba") / "bin/python")


def with_libra() -> dict[str, str]:
    """Return the variables under which another Python imports this checkout."""
    return os.environ | {"PYTHONPATH": str(ROOT)}

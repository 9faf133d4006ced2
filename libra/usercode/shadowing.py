"""Prevents a user's `sim.py` or `executor.py` from shadowing Libra's packages.

`python -m` and multiprocessing search the current folder first, so they would import such a file instead.
"""

import os
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
"""The folder that contains Libra's packages."""
PACKAGES: Final = frozenset({"libra", "sim", "executor"})


def is_shadowed() -> bool:
    """Return whether a module or package in the current folder shadows one of Libra's packages."""
    files = (each for name in PACKAGES for each in (f"{name}.py", f"{name}/__init__.py"))
    return any(os.path.isfile(each) and Path(each).resolve() != ROOT / each for each in files)


def module_command(python: str, module: str) -> list[str]:
    """Return the argv for `python -m module`, adding `-P` if the current folder shadows Libra."""
    return [python, *(["-P"] if is_shadowed() else []), "-m", module]

"""Keeps a user's own `sim.py` or `executor.py` from running in Libra's place.

`python -m` and multiprocessing look in the current folder first, so such a file would be imported as the package.
"""

import os
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[3]
"""The folder that holds Libra's packages."""
PACKAGES: Final = frozenset({"libra", "sim", "executor"})


def is_shadowed() -> bool:
    """Return whether the current folder has a module or a package of its own, named as one of Libra's."""
    files = (each for name in PACKAGES for each in (f"{name}.py", f"{name}/__init__.py"))
    return any(os.path.isfile(each) and Path(each).resolve() != ROOT / each for each in files)


def module_command(python: str, module: str) -> list[str]:
    """Return the command that runs a module. If Libra is shadowed, it does not search the current folder first."""
    return [python, *(["-P"] if is_shadowed() else []), "-m", module]

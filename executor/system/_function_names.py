"""Names a user's function in messages."""

from pathlib import PurePath
from typing import Final

_WRITTEN: Final = ("job_rewards.py", "job_algorithm.py")
"""The files in which `executor.train` stores a caller's functions."""


def shown_name(name: str) -> str:
    """Return `file.py:function`, or only the function if Libra wrote that file."""
    file, _, function = name.rpartition(":")
    return function if PurePath(file).name in _WRITTEN else name

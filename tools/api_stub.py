"""Writes the stub of `libra.api`, from which type checkers learn the names that it loads on first use."""

from libra.api import PUBLIC

_HEAD = """\
# Written by `python -m tools.api` from PUBLIC. Do not edit.
# ruff: noqa: I001
from typing import Final

"""


def stub() -> str:
    """Return the text of libra/api/__init__.pyi."""
    imports = [
        f"from {module} import {name} as {name}\n"
        for modules in PUBLIC.values()
        for module, names in modules.items()
        if module.startswith("libra.")
        for name in names.split()
    ]
    return f"{_HEAD}{''.join(imports)}\nPUBLIC: Final[dict[str, dict[str, str]]]\n"

"""Imports an installed Libra without putting its `site-packages` on the path.

This file's folder goes on the PYTHONPATH of other interpreters, which must not see this one's other packages. Unlike
symbolic links, it needs no writable place, and every node that sees Libra sees it too.
"""

import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path


def load_installed(name: str) -> None:
    """Replace the package `name`, which is being imported from this folder, with the real one."""
    spec = PathFinder.find_spec(name, [str(Path(__file__).resolve().parents[3])])
    assert spec is not None
    assert spec.loader is not None
    sys.modules[name] = module_from_spec(spec)
    spec.loader.exec_module(sys.modules[name])

"""Decides which folders a child process imports from.

Every interpreter finds its own standard library and packages, and those of another version crash it. So a child
gets Libra and the user's folders. Only this same interpreter also gets folders of installed packages.
"""

import json
import os
import pkgutil
import re
import shutil
import site
import sys
import sysconfig
from collections.abc import Iterable, Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final

from libra.usercode.shadowing import ROOT

LAST_FOLDERS: Final = "LIBRA_LAST_FOLDERS"
"""The variable with the caller's folders that must follow Python's own, which PYTHONPATH cannot express."""
_ONLY_LIBRA: Final = Path(__file__).resolve().with_name("only_libra")
_LIBRARY_PART: Final = re.compile(r"lib-dynload|python\d+t?\.zip")


def import_path(python: str = sys.executable) -> str:
    """Return a PYTHONPATH with which the interpreter `python` imports this copy of Libra and the user's code."""
    return os.pathsep.join(filter(None, (libra_folder(), inherited_path(python))))


def inherited_path(python: str) -> str:
    """Return the part of this process's PYTHONPATH that suits the interpreter `python`."""
    folders = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    return os.pathsep.join(_suitable(folders, _is_same_interpreter(python, sys.executable)))


def callers_variables() -> dict[str, str]:
    """Return the variables with which a child of this interpreter imports whatever this process can.

    Python's own folders are left out, because the child passes its variables on to programs of any version.
    """
    first, last, passed = [libra_folder()], list[str](), list[str]()
    for folder in dict.fromkeys(map(os.path.abspath, sys.path)):
        if _is_found_anyway(folder):
            passed.append(folder)
        elif _would_shadow(folder, [*passed, *last]):
            last.append(folder)
        else:
            first.append(folder)
    return {"PYTHONPATH": os.pathsep.join(first), LAST_FOLDERS: json.dumps([sys.executable, *last])}


def last_folders(python: str = sys.executable) -> list[str]:
    """Return the folders of `LAST_FOLDERS` that the interpreter `python` should append to its path."""
    caller, *folders = json.loads(os.environ.get(LAST_FOLDERS) or '[""]')
    return _suitable(folders, _is_same_interpreter(python, caller))


def libra_folder() -> str:
    """Return a folder from which Libra can be imported, and no other installed package."""
    return str(_ONLY_LIBRA if _has_installed_code(str(ROOT)) else ROOT)


def _suitable(folders: Iterable[str], is_same_interpreter: bool) -> list[str]:
    return [each for each in folders if is_same_interpreter or not _has_installed_code(each)]


def _is_same_interpreter(first: str, second: str) -> bool:
    """Return whether two commands start one interpreter. Virtual environments that link to one differ."""
    one, other = (Path(shutil.which(each) or each) for each in (first, second))
    return one.resolve() == other.resolve() and one.parent.resolve() == other.parent.resolve()


def _is_standard_library(folder: Path) -> bool:
    is_main_part = folder == Path(sysconfig.get_path("stdlib")).resolve()
    return is_main_part or _LIBRARY_PART.fullmatch(folder.name) is not None


def _is_found_anyway(folder: str) -> bool:
    """Return whether this interpreter has the folder on its path without being told."""
    sites = [*site.getsitepackages(), *([site.getusersitepackages()] if site.ENABLE_USER_SITE else [])]
    path = Path(folder).resolve()
    return _is_standard_library(path) or any(path == Path(each).resolve() for each in sites)


def _has_installed_code(folder: str) -> bool:
    """Return whether a folder holds a standard library or installed packages, and so belongs to one Python."""
    path = Path(folder).resolve()
    is_site = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    has_wheel = (path / "libra" / "_build").is_dir()  # As after `pip install --target`.
    return is_site or has_wheel or _is_standard_library(path)


def _would_shadow(folder: str, earlier: Sequence[str]) -> bool:
    """Return whether a module in `folder` has the name of one in the `earlier` folders."""
    found = (PathFinder.find_spec(module.name, earlier) for module in pkgutil.iter_modules([folder]))
    return any(spec is not None and spec.origin is not None for spec in found)

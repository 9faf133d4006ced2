"""Imports a user's scheduling policy or environment class by name, with one-line error messages."""

import re
import sys
import traceback
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from libra.core.errors import UserError
from libra.system.secrets import without_secrets
from libra.usercode.digest import code_of
from libra.usercode.edits import remember
from libra.usercode.loading import is_file, load_module, module_name
from libra.usercode.portable import MAIN

_import_time_digests: Final[dict[str, str]] = {}
"""The import-time digest of each class whose user modules were all first imported by Libra, by class name."""

_SHIPPED: Final = re.compile(r"libra\.methods\.(?!py:)\w+:\w+")
_is_allowed: ContextVar[bool] = ContextVar("is_user_code_allowed", default=True)


def load_class(name: str) -> type[Any]:
    """Import and return the class `file.py:Class` or `package.module:Class`, or raise `UserError`."""
    check_may_load(name)
    source, _, class_name = name.rpartition(":")
    parts = () if is_file(source) else source.split(".")
    if not all(part.isidentifier() for part in (*parts, class_name)):
        raise UserError(f"{name!r} names no class; write it as file.py:Class or package.module:Class")
    if is_file(source) and not Path(source).is_file():
        raise UserError(
            f"{name}: no such file; give its path relative to the experiment file, or on the command line "
            "relative to the current folder"
        )
    before = set(sys.modules)
    try:
        module = load_module(source)
    except (Exception, SystemExit) as error:  # Importing runs user code, which may raise anything.
        if isinstance(error, ImportError) and not is_file(source):
            raise UserError(
                f"{name}: cannot import {source} ({error}); start from the folder that holds it or "
                "put that on PYTHONPATH"
            ) from error
        raise UserError(
            f"{name}: importing {source} failed with {described(error, module_name(source))}; fix the module"
        ) from error
    remember(module.__name__)
    found = getattr(module, class_name, None)
    if not isinstance(found, type):
        fix = _classes_in(module)
        if source in MAIN:
            fix = (
                "; a class from a notebook or script is known only there: save its code as my_policy.py and name "
                f"it my_policy:{class_name}"
            )
        raise UserError(f"{name}: {source} has no class {class_name}{fix}")
    if module.__name__ not in before:
        code = code_of(found)
        _import_time_digests[name] = (
            code.digest if before.isdisjoint(each.__name__ for each in code.modules) else ""
        )
    return found


def is_as_imported(name: str, digest: str) -> bool:
    """Return whether the class `name` had this code hash when Libra first imported it.

    If so, another process can import the class by name. The result is False if any of its user modules was
    already loaded before that import.
    """
    return _import_time_digests.get(name) == digest


def _classes_in(module: ModuleType) -> str:
    classes = (each for each in vars(module).values() if isinstance(each, type))
    names = [each.__name__ for each in classes if each.__module__ == module.__name__]
    return f"; it defines {', '.join(names)}" if names else ""


def described(error: BaseException, module: str, otherwise: str = "") -> str:
    """Format an exception as `ExcType: msg (file:line)`, preferably at its innermost frame in `module`.

    Args:
        otherwise: The location to show if no frame is in `module`. Defaults to the innermost frame.
    """
    lines = without_secrets(str(error)).splitlines()
    text = f"{type(error).__name__}: {lines[0]}" if lines else type(error).__name__
    places = [
        (frame.f_globals.get("__name__") == module, f"{frame.f_code.co_filename}:{line}")
        for frame, line in traceback.walk_tb(error.__traceback__)
        if not frame.f_code.co_filename.startswith("<frozen")  # Skip importlib's frames.
    ]
    others = [otherwise] if otherwise else [place for _, place in places]
    own = [place for is_own, place in places if is_own] or others
    # Skip the generated methods of dataclasses.
    own = [place for place in own if not place.startswith("<string>")] or own
    # A SyntaxError's message already includes its location.
    return f"{text} ({own[-1]})" if own and not isinstance(error, SyntaxError) else text


@contextmanager
def without_user_code() -> Generator[None, None, None]:
    """Forbid loading user code within this context, so that loading any non-Libra class raises UserError."""
    token = _is_allowed.set(False)
    try:
        yield
    finally:
        _is_allowed.reset(token)


def check_may_load(name: str) -> None:
    """Raise UserError if the class or pickle `name` is user code and a `without_user_code` block is active."""
    if not (_is_allowed.get() or _SHIPPED.fullmatch(name)):
        raise UserError(f"{name} is not loaded, because reading a result runs no user code")

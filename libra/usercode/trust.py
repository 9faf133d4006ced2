"""Keeps the commands that only read a result from running code that its folder holds or names."""

import re
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from libra.core.errors import UserError

_SHIPPED: Final = re.compile(r"libra\.methods\.(?!py:)\w+:\w+")
_is_allowed: ContextVar[bool] = ContextVar("is_user_code_allowed", default=True)


@contextmanager
def without_user_code() -> Generator[None, None, None]:
    """Within this context, loading a class that Libra does not ship raises UserError."""
    token = _is_allowed.set(False)
    try:
        yield
    finally:
        _is_allowed.reset(token)


def check_may_load(name: str) -> None:
    """Raise UserError if the class or pickle `name` is user code, and that may not run now."""
    if not (_is_allowed.get() or _SHIPPED.fullmatch(name)):
        raise UserError(f"{name} is not loaded, because reading a result runs no user code")

"""One-line error messages for misspelled or misplaced arguments to Libra's public functions."""

from collections.abc import Callable
from difflib import get_close_matches
from functools import wraps
from inspect import signature

from libra.core.errors import UserError, worded_for_python


class UnknownArgument(UserError, TypeError):
    """An error for an argument that a function does not accept. It is also a `TypeError`."""


def explains_keywords[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function to reject unexpected arguments with a "did you mean" hint.

    The function's own errors are reworded to mention Python arguments instead of CLI flags.
    """
    known = signature(function).parameters
    positional = [name for name, each in known.items() if each.kind is not each.KEYWORD_ONLY]

    @wraps(function)
    def checked(*args: P.args, **kwargs: P.kwargs) -> R:
        if len(args) > len(positional):
            raise UnknownArgument(
                f"{function.__name__}() takes only {' and '.join(positional)} by position, but got {len(args)} "
                f"arguments; {_fix_for_extras(list(known), positional)}"
            )
        for name in (each for each in kwargs if each not in known):
            similar = get_close_matches(name, list(known), n=1)
            fix = (
                f"did you mean {similar[0]}=?"
                if similar
                else f"give a setting of the job as set={{{name!r}: ...}}"
            )
            raise UnknownArgument(f"{name}=: {function.__name__}() has no such argument; {fix}")
        with worded_for_python():
            return function(*args, **kwargs)

    return checked


def _fix_for_extras(known: list[str], placed: list[str]) -> str:
    if "policies" in placed:
        return "put all policies in one list, and give the other arguments by name"
    if "experiment" in known and "experiment" not in placed:
        return "give a job as experiment=, and the other arguments by name"
    return f"give the others by name: {', '.join(f'{name}=' for name in known if name not in placed)}"

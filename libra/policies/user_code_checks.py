"""Validation of what user-defined scheduling policies return, and source locations for error messages."""

import inspect
from collections.abc import Callable, Iterable
from dataclasses import fields, is_dataclass
from enum import StrEnum
from functools import cache
from numbers import Integral, Real
from typing import Any, Final, TypeAlias, cast, get_args, get_origin, get_type_hints

from libra.core.actions import Action
from libra.core.signatures import plain_signature
from libra.usercode.shadowing import PACKAGES

_ACTIONS: Final = get_args(Action)
_KINDS: Final[dict[type, tuple[type, str]]] = {
    int: (Integral, "a whole number"),
    float: (Real, "a number"),
    str: (str, "text"),
}
_HOOKS: Final = ("choose", "choose_batch", "order", "on_event")
"""The methods that a user's policy may define, with the likeliest source of an invalid action first."""

_Check: TypeAlias = tuple[Any, Callable[[Any], bool], str]
"""A field check: the type that always passes, a predicate for other values, and a description of valid values."""


class WrongAnswer(TypeError):
    """An error for an invalid return value from a user's function.

    The message is complete and includes the source location.
    """

    @classmethod
    def of(cls, function: Any, answer: object, expected: str, place: str = "") -> "WrongAnswer":
        """Build the error for `function` returning the invalid value `answer`.

        Args:
            place: The `file:line` to report. Defaults to the function's definition.
        """
        name, place = getattr(function, "__name__", "the function"), place or place_of(function)
        return cls(f"{name}() returned {answer!r:.160}, but {expected}" + (f" ({place})" if place else ""))


def is_users(policy: object) -> bool:
    """Return whether a scheduling policy's class is user-defined rather than built into Libra."""
    return not _is_libra_module(type(policy).__module__)


def place_of(function: Any) -> str:
    """Return the `file:line` of a user-defined function, or an empty string for anything else."""
    code = getattr(inspect.unwrap(getattr(function, "func", function)), "__code__", None)
    if code is None or _is_libra_module(getattr(function, "__module__", "")):
        return ""
    return f"{code.co_filename}:{code.co_firstlineno}"


def place_of_class(cls: type[Any]) -> str:
    """Return the `file:line` of a class, or "" if its source is unavailable, as in a notebook."""
    try:
        return f"{inspect.getfile(cls)}:{inspect.getsourcelines(cls)[1]}"
    except (OSError, TypeError):
        return ""


def place_of_answer(policy: object, answer: object) -> str:
    """Return the `file:line` of the user code that most likely produced an action.

    Args:
        answer: The return value of the policy's `on_event`.
    """
    frame = getattr(answer, "gi_frame", None)
    if frame is not None and not _is_libra_module(frame.f_globals.get("__name__")):
        return f"{frame.f_code.co_filename}:{frame.f_lineno}"
    places = (place_of(getattr(policy, name, None)) for name in (*_HOOKS, *overrides_of(policy), "__init__"))
    return next(filter(None, places), "")


def own_functions(policy: object) -> dict[str, Any]:
    """Return a scheduling policy's methods that are defined in user code rather than in Libra, by name."""
    classes = [each for each in reversed(type(policy).__mro__) if not _is_libra_module(each.__module__)]
    members = {name: member for each in classes for name, member in vars(each).items()}
    return {name: each for name, each in members.items() if inspect.isfunction(each)}


def own_methods(policy: object) -> dict[str, Any]:
    """Return a scheduling policy's public methods that are defined in user code, by name."""
    return {name: each for name, each in own_functions(policy).items() if name[0] != "_"}


def libras_base(policy: object) -> type[Any] | None:
    """Return the built-in Libra class that a user's scheduling policy extends, or None."""
    return next((each for each in type(policy).__mro__[1:] if _is_libra_module(each.__module__)), None)


def overrides_of(policy: object) -> list[str]:
    """Return the names of the public base class methods that a user's scheduling policy overrides."""
    return [name for name in own_methods(policy) if hasattr(libras_base(policy), name)]


def check_action(policy: Any, answer: object, action: object) -> None:
    """Raise `WrongAnswer` if a field of `action` has a type that cannot be written to the run record.

    Args:
        answer: The return value of `on_event`, used to locate the faulty line.
    """
    for name, (plain, fits, kind) in _checks_of(type(action)):
        value = getattr(action, name)
        if type(value) is not plain and not fits(value):
            expected = f"its {name} must be {kind}"
            raise WrongAnswer.of(policy.on_event, action, expected, place_of_answer(policy, answer))


def check_callable(what: str, function: Any, parameters: str) -> None:
    """Raise TypeError unless `function` takes the positional `parameters`, such as "event, view"."""
    if not callable(function):
        raise TypeError(f"{what} is {function!r:.60}; give a function of ({parameters})")
    if not takes(function, parameters):
        found = plain_signature(function, follow_wrapped=False)
        raise TypeError(f"{what} takes {found}, but is called with ({parameters}); a method also needs self")


def takes(function: Any, parameters: str) -> bool:
    """Return whether `function` accepts the comma-separated positional `parameters`.

    Returns True if its signature cannot be inspected.
    """
    try:
        signature = plain_signature(function, follow_wrapped=False)
    except (TypeError, ValueError):
        return True
    try:
        signature.bind(*parameters.split(","))
    except TypeError:
        return False
    return True


def _is_libra_module(module: object) -> bool:
    return str(module).partition(".")[0] in PACKAGES


@cache
def _checks_of(kind: type) -> list[tuple[str, _Check]]:
    if not (issubclass(kind, _ACTIONS) and is_dataclass(kind)):
        return []  # Not an action, so the controller will reject it.
    hints = get_type_hints(kind)
    return [(each.name, _check_of(hints[each.name])) for each in fields(kind)]


def _check_of(hint: Any) -> _Check:
    hint = getattr(hint, "__supertype__", hint)
    if get_origin(hint) is tuple:
        return None, _is_number_sequence, "a tuple of numbers"
    if issubclass(hint, StrEnum):
        return hint, lambda value: value in list(hint), f"a {hint.__name__}"
    accepted, kind = _KINDS[hint]
    return hint, lambda value: isinstance(value, accepted), kind


def _is_number_sequence(value: Any) -> bool:
    is_series = hasattr(value, "__len__") and not isinstance(value, str)
    return is_series and all(isinstance(each, Real) for each in cast(Iterable[object], value))

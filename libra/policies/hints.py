"""Debugging hints for user-defined policies that fail, stall the run or never act."""

import re
from collections.abc import Mapping
from difflib import get_close_matches
from inspect import isgeneratorfunction
from traceback import walk_tb
from types import FrameType
from typing import Final

from libra.core.bookkeeping.entities import Group, Replica, Trajectory
from libra.core.ids import Place
from libra.core.views import ClusterView
from libra.policies.routing.placement import Placement
from libra.policies.user_code_checks import (
    is_users,
    libras_base,
    overrides_of,
    place_of,
    place_of_answer,
)
from libra.usercode.loading import config_class

_VIEW_ERROR_PATTERN: Final = re.compile(r"'(Trajectory|Group|Replica|Trainer|ClusterState)' object")
_READ_ONLY_HINT: Final = (
    "; the view is read-only and has only its documented fields, so keep your own state on self"
)
_KEY_ERROR_HINTS: Final = {
    "columns": "; a group has only the columns that the policy's attribute prompt_columns lists",
    "costs": "; the keys of costs are TP sizes, as in costs[replica.tp]",
}
"""Hints for a KeyError, keyed by a variable or attribute name that the failing function uses."""


def incomplete_subclass(error: BaseException, policy: object) -> str:
    """Explain an AttributeError in a built-in policy that a user's subclass caused, or return "".

    The subclass may have omitted `super().__init__`, or its config may not extend the base config.
    """
    base = libras_base(policy)
    if base is None or not (isinstance(error, AttributeError) and _raised_in_builtin_policy(error)):
        return ""
    constructor = type(policy).__init__
    place = place_of(constructor)
    if not place:
        return ""
    if error.obj is policy:
        return f"{constructor.__qualname__} must call super().__init__(config, rng) ({place})"
    given, needed = type(error.obj), config_class(base)
    if needed is not None and given is config_class(type(policy)) and not issubclass(given, needed):
        return f"its config, {given.__name__}, has no {error.name}; let it extend {needed.__name__} ({place})"
    return ""


def _raised_in_builtin_policy(error: BaseException) -> bool:
    *_, (frame, _) = walk_tb(error.__traceback__)
    return str(frame.f_globals.get("__name__")).startswith("libra.policies.")


def error_hint(error: BaseException, policy: object) -> str:
    """Return a hint to append to the message of an exception raised by a policy, or ""."""
    *_, (frame, _) = walk_tb(error.__traceback__)
    is_in_base = libras_base(policy) is not None and _raised_in_builtin_policy(error)
    if is_in_base and isinstance(error, TypeError) and "'NoneType' object is not iterable" in str(error):
        methods = " or ".join(overrides_of(policy)) or "a method"
        return f"; {methods} returned None; return its actions, or () for none"
    if isinstance(error, TypeError) and str(error).startswith("Placement.on_event()"):
        return "; call it as placement.on_event(event, view)"
    if isinstance(error, KeyError):
        return next((hint for name, hint in _KEY_ERROR_HINTS.items() if name in _names_in(frame)), "")
    if not isinstance(error, AttributeError):
        return ""
    # Identify the class by its module name, because the CLI checks a file before it imports numpy.
    if type(error.obj).__module__ == "numpy.random._generator":
        return "; rng is a numpy Generator, with methods such as integers, choice and random"
    # A failed attribute write also sets `obj`, and would be mistaken for a misspelt name.
    if _VIEW_ERROR_PATTERN.match(str(error)) and "no __dict__" in str(error):
        return _READ_ONLY_HINT
    if isinstance(error.obj, int) and any(
        hasattr(each, error.name or "") for each in (Replica, Trajectory, Group)
    ):
        return "; the view's mappings have ids as keys, so loop over their .values()"
    if similar := get_close_matches(error.name or "", dir(error.obj), n=1, cutoff=0.75):
        return f"; did you mean {similar[0]}?"
    if isinstance(error.obj, Replica | Trajectory | Group):
        return f"; it has {', '.join(name for name in dir(error.obj) if name[0] != '_')}"
    if _VIEW_ERROR_PATTERN.match(str(error)):
        return _READ_ONLY_HINT
    return ""


def _names_in(frame: FrameType) -> set[str]:
    return {*frame.f_code.co_names, *frame.f_code.co_varnames, *frame.f_code.co_freevars}


def stall_hint(policies: Mapping[str, object], view: ClusterView) -> str:
    """Return a hint on which user policy is stalling the run and what it should return, or "".

    Args:
        policies: The policies by role.
    """
    for role, is_awaited, expected in (
        ("routing", view.count(Place.READY), "SubmitTurn for the ready turns"),
        (
            "training",
            view.complete_groups,
            "StartTrainStep, as TrainLoop does once choose_batch() returns groups",
        ),
        (
            "admission",
            view.backlog,
            "StartTrajectory for whole groups, as Admission does once order() returns some of view.backlog",
        ),
        ("admission", not view.source_exhausted, "FetchPrompts too, which is among Admission's actions"),
    ):
        policy = policies.get(role)
        if is_awaited and policy is not None and is_users(policy):
            problem = _placement_problem(policy) if role == "routing" else ""
            location = _source_location(policy, problem)
            return f"; {type(policy).__name__} {problem or f'must return {expected}'} ({location})"
    return ""


def _placement_problem(policy: object) -> str:
    """Describe the mistake that stalls a user's router built on the `Placement` helper, or return ""."""
    placements = [each for each in getattr(policy, "__dict__", {}).values() if isinstance(each, Placement)]
    if any(map(len, placements)):
        return "must return a replica from choose(), which returned None for the waiting turns"
    if placements and isgeneratorfunction(getattr(policy, "on_event", None)):
        return "has a yield in on_event, so it must pass on with `yield from placement.on_event(event, view)`"
    if placements or hasattr(policy, "choose"):
        return "must make one Placement in __init__, and always return placement.on_event(event, view)"
    return ""


def _source_location(policy: object, problem: str) -> str:
    on_event = place_of(getattr(policy, "on_event", None))
    return on_event if on_event and "choose()" not in problem else place_of_answer(policy, None)

"""Refuses a user's policy that has code which no run can reach."""

from collections.abc import Iterable, Iterator
from itertools import chain

from libra.core.errors import UserError
from libra.core.events import RunStarted
from libra.policies.guard import ignored_by
from libra.policies.user_code_checks import libras_base, overrides_of, own_functions, own_methods, place_of


def check_reachable(policies: Iterable[object]) -> None:
    """Raise UserError if a user's policy has a method that is never called, or awaits an event that it ignores."""
    for policy in policies:
        if problem := next(chain(_misspelt_overrides(policy), _unheard_events(policy)), ""):
            raise UserError(problem)


def _misspelt_overrides(policy: object) -> Iterator[str]:
    """Describe the misspelt overrides in a user's subclass of a built-in policy.

    If the subclass overrides nothing, these are its public methods that no method calls.
    """
    base, methods = libras_base(policy), own_methods(policy)
    if base is None or overrides_of(policy):
        return
    members = [member for each in type(policy).__mro__ for member in vars(each).values()]
    called = {name for each in members for name in getattr(getattr(each, "__code__", None), "co_names", ())}
    known = [name for name in dir(base) if name[0] != "_" and callable(getattr(base, name))]
    for name in sorted(methods.keys() - called - {"state_dict", "load_state_dict"}):
        yield (
            f"{type(policy).__name__}.{name} ({place_of(methods[name])}) is never called, because {base.__name__} "
            f"has no such method; it has {', '.join(known)}"
        )


def _unheard_events(policy: object) -> Iterator[str]:
    """Describe each event type that a user's policy refers to but lists in `ignores`."""
    ignored = ignored_by(policy)
    if RunStarted in ignored:  # The policy is disabled in this job, like a training policy without a trainer.
        return
    for name, method in own_functions(policy).items():
        if name == "__init__":  # The constructor may use event types to compute `ignores`.
            continue
        for event in sorted({each.__name__ for each in ignored}.intersection(method.__code__.co_names)):
            yield (
                f"{type(policy).__name__}.{name} ({place_of(method)}) looks for {event}, but its `ignores` lists "
                "that, so it gets none; set ignores = frozenset() in the class"
            )

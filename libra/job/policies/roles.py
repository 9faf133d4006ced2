"""Detection of a policy passed in the wrong role, such as a router given as the admission policy."""

from typing import Final

from libra.core.errors import UserError
from libra.job.policies.sections import kind_key, section_key
from libra.policies.registry import BUILT_IN, ROUTER_ALIASES, PolicyEntry, Role
from libra.usercode.digest import code_of

ARGUMENTS: Final[dict[Role, str]] = {
    "routing": "policy",
    "admission": "admission",
    "planning": "planner",
    "training": "training",
}
"""The argument of `sim.run` and `executor.run` that takes the policy for each role."""
_NOUNS: Final[dict[Role, str]] = {
    "routing": "a router",
    "admission": "an admission policy",
    "planning": "a planner",
    "training": "a training policy",
    "recovery": "a recovery policy",
}
_ESSENTIAL: Final[dict[Role, str]] = {
    "routing": "SubmitTurn",
    "admission": "StartTrajectory",
    "training": "StartTrainStep",
}
"""The action that each policy role must issue, or the run stalls. A planner has none, and may use any of these."""


def check_built_in_role(role: Role, kind: str) -> None:
    """Raise UserError if `kind` is the name of a built-in policy of another role."""
    roles: list[Role] = (
        ["routing"] if kind in ROUTER_ALIASES else [of for of, name in BUILT_IN if name == kind]
    )
    if roles and role not in roles:
        raise UserError(f"{kind} is {_NOUNS[roles[0]]}, not {_NOUNS[role]}; {_fix(roles[0])}")


def check_role(entry: PolicyEntry) -> None:
    """Raise UserError if a custom policy appears to be written for a different role.

    That is, its code references another role's classes or actions, and none of its own role's.
    """
    if not entry.is_own or entry.role not in ARGUMENTS:
        return
    names = code_of(entry.policy).names - {entry.policy.__name__}
    if names & _role_class_names(entry.role, with_action=True):
        return
    for role in ARGUMENTS:
        if found := sorted(names & _role_class_names(role, with_action=entry.role in _ESSENTIAL)):
            raise UserError(
                f"{entry.policy.__name__} uses {found[0]} like {_NOUNS[role]}, and nothing that "
                f"{_NOUNS[entry.role]} needs; {_fix(role)}"
            )


def _role_class_names(role: Role, *, with_action: bool) -> set[str]:
    """Return the class names whose use suggests that a policy was written for `role`.

    Args:
        with_action: Include the action that such a policy must issue, such as `SubmitTurn` for a router.
    """
    parts = {entry.policy.__name__ for entry in BUILT_IN.values() if entry.role == role}
    parts |= {"routing": {"Placement"}, "planning": {"Splitter", "Split", "splitter"}}.get(role, set[str]())
    if with_action and role in _ESSENTIAL:
        parts.add(_ESSENTIAL[role])
    return parts


def _fix(role: Role) -> str:
    key = f"{section_key(role)}.{kind_key(role)}"
    return f"give it as {ARGUMENTS[role]}= (in a file: {key})" if role in ARGUMENTS else f"give it as {key}"

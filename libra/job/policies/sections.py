"""Reads and checks the config section of each scheduling policy role, such as routing or admission."""

from collections.abc import Iterator
from typing import Final

from libra.config.document import apply_overrides
from libra.config.reading.tree import Document, KeyPath, Tree, dotted
from libra.config.unchecked import origin_at, policy_fields, value_at
from libra.core.errors import UserError
from libra.policies.registry import BUILT_IN, ROUTER_ALIASES, PolicyEntry, Role
from libra.usercode.digest import code_of
from libra.usercode.loading import located

SECTIONS: Final[dict[Role, KeyPath]] = {
    "recovery": ("policies", "recovery"),
    "training": ("policies", "training"),
    "planning": ("policies", "planning"),
    "admission": ("policies", "admission"),
    "routing": ("heterogeneous_rollout", "scheduling"),
}
"""The config path of each policy role's section, in the order in which the controller calls the policies."""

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


def section_key(role: Role) -> str:
    """Return the dotted key of the config section for a scheduling policy role, such as routing."""
    return ".".join(map(str, SECTIONS[role]))


def kind_key(role: Role) -> str:
    """Return the key that names the scheduling policy within a role's config section, such as `kind`."""
    return "scheduler_type" if role == "routing" else "kind"


def own_kinds(document: Document) -> Iterator[tuple[Role, str]]:
    """Yield the role and name of each user-defined scheduling policy in the config, with absolute file paths."""
    for role in SECTIONS:
        kind = value_at(document, f"{section_key(role)}.{kind_key(role)}")
        if isinstance(kind, str) and ":" in kind:
            yield role, located(kind, document.folder_of((*SECTIONS[role], kind_key(role))))


def with_full_policy_names(document: Document) -> Document:
    """Expand a router's short name and make policies' file paths absolute, in place. May raise UserError."""
    _expand_router_alias(document)
    for role, kind in own_kinds(document):  # With absolute paths, a stored run replays from any folder.
        key = f"{section_key(role)}.{kind_key(role)}"
        document.replace(key, kind, origin_at(document, key))
    return document


def drop_replaced_settings(document: Document) -> None:
    """Remove the settings that a base file gave to a policy, if a later file names another policy that lacks them."""
    for role, section in SECTIONS.items():
        kind = f"{section_key(role)}.{kind_key(role)}"
        for path, origin in document.for_other_kinds:
            if path[:-1] != section or str(document.origin(path)) != origin:
                continue
            is_implied = (
                path[-1] == "load_balance_strategy" and str(value_at(document, kind)) in ROUTER_ALIASES
            )
            if is_implied or path[-1] not in policy_fields(document, role, kind):
                document.remove(dotted(path))


def _expand_router_alias(document: Document) -> None:
    section, settings = section_key("routing"), document.section(SECTIONS["routing"]).tree
    name = settings.get("scheduler_type")
    if not isinstance(name, str) or name not in ROUTER_ALIASES:
        return
    strategy, key = ROUTER_ALIASES[name], f"{section}.load_balance_strategy"
    if (given := settings.get("load_balance_strategy")) not in (None, strategy):
        raise UserError(
            f"{given} contradicts scheduler_type: {name}; remove it, or set scheduler_type: load_balance",
            place=origin_at(document, key),
            key=key,
        )
    origin = origin_at(document, f"{section}.scheduler_type")
    apply_overrides(document, {f"{section}.scheduler_type": "load_balance", key: strategy}, origin)


def check_built_in_role(role: Role, kind: str) -> None:
    """Raise UserError if `kind` names a built-in scheduling policy of another role, such as a router as planner."""
    roles: list[Role] = (
        ["routing"] if kind in ROUTER_ALIASES else [of for of, name in BUILT_IN if name == kind]
    )
    if roles and role not in roles:
        raise UserError(f"{kind} is {_NOUNS[roles[0]]}, not {_NOUNS[role]}; {_fix(roles[0])}")


def check_role(entry: PolicyEntry) -> None:
    """Raise UserError if a custom scheduling policy appears to be written for a different role.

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


def inherit_settings(arm: Document, base: Document) -> list[str]:
    """Copy the policy settings that a sweep variant (`arm`) omits from the base config, and return their keys.

    A setting is copied only if both policies' config classes get it from the same class, since unrelated
    settings may share a name. `arm` is edited in place.
    """
    inherited: list[str] = []
    for role in SECTIONS:
        section = section_key(role)
        own, inherits_from = (each.section(SECTIONS[role]).tree for each in (arm, base))
        if own == inherits_from or (role == "planning" and not own):  # Such an arm has no planner.
            continue
        named = _settings_of(arm, role)
        names_balancer = own.get(kind_key(role)) == "load_balance"
        offered = _settings_of(base, role, with_alias=not names_balancer)
        missing = {name: value for name, value in offered.items() if name not in named}
        if not missing:
            continue
        ours, theirs = (policy_fields(each, role, f"{section}.{kind_key(role)}") for each in (arm, base))
        for name, value in missing.items():
            if name in ours and ours[name] is theirs.get(name):
                key = f"{section}.{name}"
                apply_overrides(arm, {key: value}, origin_at(base, key))
                inherited.append(key)
    return inherited


def _settings_of(document: Document, role: Role, *, with_alias: bool = True) -> Tree:
    """Return the settings in a policy role's config section.

    Args:
        with_alias: Also include the `load_balance_strategy` implied by a shorthand router name such as
            `round_robin`.
    """
    settings = document.section(SECTIONS[role]).tree
    kind = str(settings.pop(kind_key(role), ""))
    if with_alias and role == "routing" and kind in ROUTER_ALIASES:
        settings.setdefault("load_balance_strategy", ROUTER_ALIASES[kind])
    return settings

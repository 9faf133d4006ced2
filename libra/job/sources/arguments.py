# pyright: standard
"""Conversion of Python API arguments into a config tree, mirroring the command line."""

import dataclasses
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from itertools import islice, pairwise
from pathlib import Path
from typing import Any, Final, TypeAlias

import numpy as np

from libra.config.document import apply_overrides, load_document, mapping_document
from libra.config.reading import origin
from libra.config.reading.origin import SET
from libra.config.reading.short_keys import expand_short_keys
from libra.config.reading.tree import Document
from libra.config.schema import ExperimentConfig
from libra.config.unchecked import origin_at
from libra.config.validate import nearest_hint
from libra.core.error_parts import Option
from libra.core.errors import UserError
from libra.job.policies.inheriting import inherit_settings
from libra.job.policies.roles import check_built_in_role, check_role
from libra.job.policies.sections import SECTIONS, kind_key, section_key
from libra.job.sizes import MAX_CELLS
from libra.job.sources.methods import method_settings
from libra.policies.base import SHARED_SETTINGS
from libra.policies.registry import BUILT_IN, Role, find_policy
from libra.system.bounded_yaml import MAX_DEPTH
from libra.system.tables.frames import is_frame, stored_frame
from libra.usercode.loading import config_class, located

Experiment: TypeAlias = str | os.PathLike[str] | Mapping[str, Any]
Policy: TypeAlias = type[Any] | str | Mapping[str, Any] | tuple[type[Any] | str, Any]
"""A policy given as a class, a name, a config section, or a (class or name, settings) pair."""
Arms: TypeAlias = Mapping[str, Policy | None] | Iterable[Policy | None]

_AXES: Final[dict[Role, tuple[str, str]]] = {
    "routing": ("policy", "policies="),
    "admission": ("admission", "admissions="),
    "planning": ("planner", "planners="),
    "training": ("training", "trainings="),
    "recovery": ("recovery", "recoveries="),  # Only `check_policy` accepts a recovery policy.
}
"""The sweep axis name and the `sweep` argument for each policy role."""
_ROLES: Final[dict[str, Role]] = {axis: role for role, (axis, _) in _AXES.items()}
_DEFAULT: Final = "default"
_TABLE_KEYS: Final = ("workload", "simulated", "path", "trajectories_path")
_EXTRA_TOP_LEVEL_KEYS: Final = frozenset({"sim", "sweep", "executor", "slurm", "model", "data", "reward"})
_STRATEGY: Final = "heterogeneous_rollout.scheduling.load_balance_strategy"
_ENABLED: Final = "global_resource_planner.enabled"


def say(notes: Iterable[str]) -> None:
    """Write a job's notes to stderr."""
    sys.stderr.writelines(f"{line}\n" for line in notes)


def given_document(experiment: Experiment, overrides: Mapping[str, Any] | None, seed: int | None) -> Document:
    """Load an experiment's config and apply the overrides and seed.

    Raises:
        UserError: If the file is missing or unreadable.
    """
    if isinstance(experiment, Mapping):
        document = mapping_document(plain(experiment, "the experiment"))
    elif isinstance(experiment, (str, os.PathLike)):
        document = load_document(Path(experiment))
    else:
        raise UserError(f"experiment: give a name, a path or a mapping, not {experiment!r:.80}")
    if overrides is not None and not isinstance(overrides, Mapping):
        raise UserError(f"set=: give a mapping of key paths to values, not {overrides!r}")
    # Expand shorthand keys first, as for a file, so that an override can target a key nested under one.
    expand_short_keys(document)
    apply_overrides(document, plain(overrides or {}, "set="), SET)
    if seed is not None:
        document.replace("seed", plain(seed, "seed="), origin.argument("seed="))
    expand_short_keys(document)
    return document


def plain(value: Any, argument: str, keys: tuple[str, ...] = ()) -> Any:
    """Recursively convert a Python value to the plain YAML types of a config file.

    A `Path` becomes an absolute path, and a class becomes its name. A DataFrame given as a workload or its
    `path` is saved and replaced by the file's path.

    Raises:
        UserError: If a value cannot be converted. The message includes `argument` and the key path.
    """
    if len(keys) > MAX_DEPTH:
        raise UserError(f"{argument}: {keys[0]}: values are nested more than {MAX_DEPTH} levels deep")
    if isinstance(value, (np.generic, Enum)):
        value = value.value if isinstance(value, Enum) else value.item()
    if value is None or isinstance(value, (str, bool, int, float)):
        return value
    if isinstance(value, os.PathLike):
        return str(Path(value).absolute())
    if keys and keys[-1].rpartition(".")[2] in _TABLE_KEYS and is_frame(value):
        return str(stored_frame(value))
    if isinstance(value, type):
        return _name_of(value)
    if dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        return {str(key): plain(item, argument, (*keys, str(key))) for key, item in value.items()}
    place = ": ".join([argument, ".".join(keys)] if keys else [argument])
    if hasattr(value, "tolist"):  # A numpy or pandas array.
        return plain(value.tolist(), argument, keys)
    if isinstance(value, range) and value[MAX_CELLS:]:
        raise UserError(f"{place}: {value} has more than {MAX_CELLS:,} values, the limit of a sweep")
    if isinstance(value, (list, tuple, range)):
        return [plain(item, argument, (*keys, str(i))) for i, item in enumerate(value)]
    raise UserError(
        f"{place}: a value of type {type(value).__name__} cannot be stored; give text, numbers, lists or mappings"
    )


def put_policies(document: Document, roles: Mapping[Role, Policy | None], config: Any) -> None:
    """Write the policies passed to `run` into the config tree.

    Args:
        config: The settings of the router, or of the only policy given.
    """
    given: dict[Role, Policy] = {role: policy for role, policy in roles.items() if policy is not None}
    is_empty = config is None or (isinstance(config, Mapping) and not config)
    if not is_empty and "routing" not in given and len(given) != 1:
        raise UserError("config= needs policy=: it holds the fields of that policy")
    for role, policy in given.items():
        _check_misplaced_settings(document, policy)
        own, argument = config if role == "routing" or len(given) == 1 else None, f"{_AXES[role][0]}="
        assigned, before = _assigned_settings(document, role), document.copy()
        apply_overrides(document, _overrides(role, policy, own, argument), origin.argument(argument))
        inherited = inherit_settings(document, before)
        settings = document.section(SECTIONS[role]).tree
        if role == "routing" and _STRATEGY in inherited:
            say([f"note: {argument} keeps the experiment's {_STRATEGY}={settings['load_balance_strategy']}"])
        for name, value in assigned.items():
            if settings.get(name) != value:
                raise UserError(
                    f"would have no effect, since {argument} replaces that block",
                    place=SET,
                    key=f"{section_key(role)}.{name}",
                    fix=f"give it with the policy, as (POLICY, {{{name!r}: {value!r}}})",
                )


def _assigned_settings(document: Document, role: Role) -> dict[str, Any]:
    """Return the settings of this role's policy that came from the Python API's `set=` argument."""
    return {
        name: value
        for name, value in document.section(SECTIONS[role]).tree.items()
        if name != kind_key(role) and origin_at(document, f"{section_key(role)}.{name}") == SET
    }


def _check_misplaced_settings(document: Document, policy: Policy) -> None:
    """Raise UserError if a policy's setting was mistakenly given as a top-level experiment key."""
    if not isinstance(policy, type):
        return
    for name in sorted(_policy_field_names(policy) & _unknown_keys(document.tree)):
        fix = f"give it as ({policy.__name__}, {{{name!r}: {document.tree[name]!r}}})"
        raise UserError("is a setting of the policy, and not of the experiment", key=name, fix=fix)


def _check_settings_of_arms(role: Role, points: Mapping[str, Mapping[str, Any]], keys: Iterable[str]) -> None:
    """Raise UserError if a custom policy's setting was mistakenly given as a top-level experiment key.

    Args:
        points: The config overrides of each sweep variant.
        keys: The top-level keys to check.
    """
    unknown = _unknown_keys(keys)
    if not unknown:
        return
    for overrides in points.values():
        kind = str(overrides.get(section_key(role), {}).get(kind_key(role)))
        try:
            entry = find_policy(role, kind)
        except UserError:  # Validation reports a missing policy.
            continue
        misplaced = _policy_field_names(entry.policy) & unknown
        if entry.is_own and misplaced:
            policy, name = entry.policy.__name__, min(misplaced)
            in_a_file = f"a point of sweep.axes that sets {section_key(role)}.{name} and names the policy"
            arm = Option(in_a_file, f"({policy}, {{{name!r}: VALUE}})")
            raise UserError(
                f"is a setting of {policy}, and not of the experiment",
                key=name,
                fix=("give each value an arm of its own, as ", arm),
            )


def _unknown_keys(keys: Iterable[str]) -> set[str]:
    known = (
        {field.name for field in dataclasses.fields(ExperimentConfig)}
        | SHARED_SETTINGS
        | _EXTRA_TOP_LEVEL_KEYS
    )
    return set(keys) - known


def _policy_field_names(policy: type) -> set[str]:
    with suppress(Exception):  # Validation reports a class without a config.
        if config := config_class(policy):
            return {field.name for field in dataclasses.fields(config)}
    return set()


def put_sweep(
    document: Document,
    policies: Arms | None,
    baseline: str | None,
    seeds: int | Iterable[int] | None,
    metric: str | None,
    *,
    admissions: Arms | None = None,
    planners: Arms | None = None,
    trainings: Arms | None = None,
    as_is: str = "",
) -> None:
    """Write the arguments of `sweep` into the config's `sweep:` section.

    Args:
        as_is: If given, each new axis starts with a variant of this name that leaves the experiment
            unchanged.
    """
    if document.tree.get("sweep") is None:
        document.replace("sweep", {}, "sweep()")
    block = document.tree["sweep"]
    axes = block.get("axes") or {} if isinstance(block, dict) else None
    if not isinstance(axes, dict):
        raise UserError(
            f"{document.origin(('sweep',))}: sweep and sweep.axes must be mappings of keys to values"
        )
    arms: dict[Role, Arms | None] = {
        "routing": policies,
        "admission": admissions,
        "planning": planners,
        "training": trainings,
    }
    keys = [*document.tree, *(axis for axis, values in axes.items() if isinstance(values, list))]
    new: dict[tuple[str, str], dict[str, dict[str, Any]]] = {}
    for role, given in arms.items():
        if given is not None:
            given = list(given) if isinstance(given, Iterator) else given
            points = _points(role, given)
            # A method of several roles is compared with the job as it is, unless a baseline is among the arms.
            is_method = role == "routing" and _is_method(_first_of(given)) and baseline not in points
            first = as_is or (_DEFAULT if is_method else "")
            new[_AXES[role]] = ({first: {}} if first else {}) | points
            roles: list[Role] = list(_AXES) if role == "routing" else [role]
            for checked in roles:
                _check_settings_of_arms(checked, points, keys)
    if new:
        # Replace only these axes. The others keep their origins, against which their relative paths are
        # resolved.
        block["axes"] = {axis: {} for axis, _ in new} | axes
    for (axis, argument), points in new.items():
        document.replace(f"sweep.axes.{axis}", points, argument)
    (compared, _), points = next(iter(new.items()), (_AXES["routing"], {}))
    assigned = document.section(("sweep", "baseline")).tree
    is_assigned = any(origin_at(document, f"sweep.baseline.{axis}") == SET for axis in assigned)
    if baseline is not None or (new and not is_assigned):
        point = baseline if baseline is not None else next(iter(points), "")
        document.replace("sweep.baseline", {compared: point}, "baseline=")
    if seeds is not None:
        if isinstance(seeds, Iterable) and not isinstance(seeds, str):
            # Take one extra, so that validation rejects an overlong list.
            seeds = list(islice(seeds, MAX_CELLS + 1))
        document.replace("sweep.seeds", plain(seeds, "seeds="), "seeds=")
    if metric is not None:
        document.replace("sweep.metric", metric, "metric=")


def _first_of(arms: Arms) -> object:
    return next(iter(arms.values() if isinstance(arms, Mapping) else arms), None)


def _is_method(arm: object) -> bool:
    """Return whether an arm gives policies by role, as in `{"admission": A, "training": B}`."""
    return isinstance(arm, Mapping) and kind_key("routing") not in arm and bool(arm.keys() & _ROLES)


def _method_overrides(method: Mapping[str, Any], argument: str) -> dict[str, Any]:
    overrides: dict[str, Any] = {}
    for name, policy in method.items():
        if name not in _ROLES:
            raise UserError(f"{argument}: {name} is not a role{nearest_hint(name, list(_ROLES), 'roles')}")
        overrides |= _overrides(_ROLES[name], policy, None, argument)
    return overrides


def _points(role: Role, arms: Arms) -> dict[str, dict[str, Any]]:
    argument = _AXES[role][1]
    if isinstance(arms, Mapping):
        return {str(name): _overrides(role, policy, None, argument) for name, policy in arms.items()}
    if isinstance(arms, (str, type)) or not isinstance(arms, Iterable):
        raise UserError(f"{argument}: give a list, or a mapping of names to policies, not {arms!r:.80}")
    points: dict[str, dict[str, Any]] = {}
    for before, policy in pairwise([None, *arms]):
        _check_unpaired_settings(before, policy, role, argument)
        overrides = _overrides(role, policy, None, argument)
        name = _arm_name(role, policy, overrides)
        if name in points:
            raise UserError(f"{argument}: {name} is listed twice; list it once, or give a mapping of names")
        points[name] = overrides
    return points


def _check_unpaired_settings(before: object, policy: object, role: Role, argument: str) -> None:
    """Raise UserError if a list of policies has `Class, settings` instead of the tuple `(Class, settings)`.

    Args:
        before: The list entry that precedes `policy`.
    """
    if not (isinstance(before, type) and isinstance(policy, Mapping)) or kind_key(role) in policy:
        return
    # The settings of a built-in policy are a valid sweep variant on their own.
    configs = [entry.config for (its_role, _), entry in BUILT_IN.items() if its_role == role]
    built_in = {field.name for config in configs for field in dataclasses.fields(config)}
    if policy.keys() <= _policy_field_names(before) and not policy.keys() <= built_in:
        raise UserError(
            f"{argument}: a class and its settings are one arm; write ({before.__name__}, {policy!r})"
        )


def _arm_name(role: Role, policy: Policy | None, overrides: Mapping[str, Any]) -> str:
    if role == "routing" and method_settings(policy) is not None:
        return str(policy)
    if role == "routing" and isinstance(policy, Mapping) and _is_method(policy):
        return " + ".join(_arm_name(_ROLES[name], each, overrides) for name, each in policy.items())
    settings = dict(overrides[section_key(role)])
    kind = str(settings.pop(kind_key(role), "none" if role == "planning" else "default"))
    return " ".join([kind.rpartition(":")[2], *(f"{key}={value}" for key, value in settings.items())])


def _overrides(role: Role, policy: Policy | None, config: Any, argument: str) -> dict[str, Any]:
    """Return the config overrides that select `policy` for one kind of scheduling decision.

    Args:
        role: The kind of decision, such as "routing", "admission" or "planning" (GPU allocation).
        policy: The policy to select. None disables the planner if `role` is "planning", and otherwise selects
            the role's default. For "routing", it may also name a preset group of settings, such as
            "streaming".
    """
    if role == "routing" and isinstance(policy, Mapping) and _is_method(policy) and not config:
        return _method_overrides(policy, argument)
    if role == "routing" and (method := method_settings(policy)) is not None:
        if config:
            raise UserError(f"config=: {policy} is a method of several settings; change them with set=")
        say([f"note: {policy} is a method, which sets {', '.join(method)}"])
        return method
    section = {} if policy is None else _section(role, policy, config, argument)
    _check_role(role, section.get(kind_key(role)), argument)
    return {section_key(role): section} | ({_ENABLED: policy is not None} if role == "planning" else {})


def _check_role(role: Role, kind: Any, argument: str) -> None:
    entry = None
    with suppress(UserError):  # Validation reports a missing policy.
        entry = find_policy(role, str(kind))
    try:
        if entry is None:
            check_built_in_role(role, str(kind))
        else:
            check_role(entry)
    except UserError as error:
        raise UserError(error, place=argument) from None


def _section(role: Role, policy: Any, config: Any, argument: str) -> dict[str, Any]:
    if isinstance(policy, tuple) and len(policy) == 2:
        return _section(role, policy[0], policy[1], argument) | _settings(config, "config=")
    if isinstance(policy, (type, str)):
        policy = {kind_key(role): located(policy, Path()) if isinstance(policy, str) else policy}
    if not isinstance(policy, Mapping):
        several = "; sim.sweep compares several" if isinstance(policy, list) else ""
        raise UserError(
            f"{argument}: got a {type(policy).__name__} object; give a class, a name, a mapping, or "
            f"(class, settings){several}"
        )
    return plain(policy, argument) | _settings(config, "config=")


def _settings(config: Any, argument: str) -> dict[str, Any]:
    """Convert a mapping or a policy config instance to a dict of settings."""
    settings = {} if config is None else plain(config, argument)
    if not isinstance(settings, dict):
        raise UserError(
            f"{argument}: give a mapping or an instance of the policy's config class, not {config!r:.80}"
        )
    if dataclasses.is_dataclass(
        config
    ):  # Shared fields come from the experiment, unless the user has set them.
        for field in dataclasses.fields(config):
            factory = field.default_factory
            default = field.default if factory is dataclasses.MISSING else factory()
            if field.name in SHARED_SETTINGS and getattr(config, field.name) == default:
                del settings[field.name]
    return settings


def _name_of(policy: type[Any]) -> str:
    """Return a policy class's built-in name, or else `module:Class`.

    Raises:
        UserError: If importing `module:Class` would not give this same class.
    """
    for entry in BUILT_IN.values():
        if entry.policy is policy:
            return entry.kind
    name = f"{policy.__module__}:{policy.__qualname__}"
    if "." in policy.__qualname__:
        raise UserError(f"{policy.__qualname__}: define the class at the top of a module or notebook cell")
    if getattr(sys.modules.get(policy.__module__), policy.__qualname__, None) is not policy:
        raise UserError(
            f"{name}: that name now leads to another class (a file was edited, a cell was run again, or a function "
            "built the class); import it again, or give each class a name of its own"
        )
    return name

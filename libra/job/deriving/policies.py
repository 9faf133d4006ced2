"""Looks up a job's policies, and validates the settings of each."""

import dataclasses
import json
from functools import partial, reduce
from math import ceil
from typing import Any, Final

from libra.config.reading.tree import Document, KeyPath
from libra.config.schema import DEFAULT_KINDS, ExperimentConfig
from libra.config.unchecked import origin_at
from libra.config.validate import named_field, nearest_hint, validate
from libra.core.asynchrony import AGE, AHEAD
from libra.core.error_parts import Subject
from libra.core.errors import UserError
from libra.job.policies.sections import SECTIONS, kind_key
from libra.job.resolved import ChosenPolicy, to_plain
from libra.job.router_files import locate_history
from libra.job.spec.spec import Spec
from libra.policies.base import SHARED_SETTINGS
from libra.policies.guard import described
from libra.policies.registry import PolicyEntry, Role, find_policy
from libra.policies.user_code_checks import place_of_class

_PLANNER: Final = "global_resource_planner"
_PREFETCH: Final = "prefetch_trajectories"
_QUEUE: Final = "max_queue_length"


def derive_planner(spec: Spec) -> None:
    """Enable planning if the job names a planner of its own. Raises UserError if the job has no trainer."""
    experiment = spec.experiment
    if ":" not in str((experiment.policies.planning or {}).get("kind")):
        return
    origin = origin_at(spec.document, "policies.planning.kind")
    if not experiment.train_gpus:
        raise UserError(
            "planning needs train steps, but train_gpus is 0; remove the planner, or give the trainer GPUs",
            place=origin,
            key="policies.planning",
        )
    if experiment.global_resource_planner.enabled is None:
        experiment.global_resource_planner.enabled = True
        spec.credit(f"{_PLANNER}.enabled", True, origin)


def choose_policies(experiment: ExperimentConfig, spec: Spec) -> dict[Role, ChosenPolicy]:
    """Return each role's policy with its config. Raises UserError if one is unknown or rejects the job."""
    policies: dict[Role, ChosenPolicy] = {}
    for role, section in SECTIONS.items():
        if role == "planning" and not experiment.global_resource_planner.changes_runs:
            _check_unused_planner(spec)
        else:
            policies[role] = _choose(role, reduce(getattr, map(str, section), experiment), experiment, spec)
    return policies


def _check_unused_planner(spec: Spec) -> None:
    """Raise UserError if the job specifies a planner although planning is disabled.

    The built-in planner with an explicit `enabled: false` is allowed, because sweeps turn it off that way.
    """
    section = spec.experiment.policies.planning
    if section and not (
        section == {"kind": "replan"} and spec.experiment.global_resource_planner.enabled is False
    ):
        raise spec.error(
            "policies.planning",
            f"{section.get('kind', 'replan')} would not run, because {_PLANNER}.enabled is false; set it to true, "
            "or remove policies.planning",
        )


def _choose(role: Role, given: Any, experiment: ExperimentConfig, spec: Spec) -> ChosenPolicy:
    own, section, document = dict(given), SECTIONS[role], spec.document
    entry = _entry(role, own.pop(kind_key(role), DEFAULT_KINDS[role]), document)
    declared = {field.name: field for field in dataclasses.fields(entry.config)}
    if role == "training" and experiment.stream_training and "stream_training" not in declared:
        raise spec.error(
            "stream_training",
            f"true, but the config of {entry.kind} has no field stream_training; add it there, or set this to false",
        )
    if role == "admission" and experiment.drain_interval and "drain_interval" not in declared:
        raise spec.error(
            "drain_interval",
            f"{experiment.drain_interval}, but the config of {entry.kind} has no field drain_interval; use another "
            "admission policy, or set this to 0",
        )
    _check_keys(own, entry, document)
    spills = _QUEUE in declared and _QUEUE not in own and declared[_QUEUE].metadata.get("spills")
    for name in declared.keys() & SHARED_SETTINGS:
        own[name] = to_plain(getattr(experiment, name))
    if spec.mix and _PREFETCH in declared and entry.policy.__module__.startswith("libra.policies."):
        own.setdefault(_PREFETCH, experiment.n_samples)  # Waiting prompts delay the correction of the shares.
    if role == "admission" and AGE in declared and AHEAD not in declared:
        # A policy without `max_batches_ahead` reads the staleness limit as how far to generate ahead.
        own[AGE] = ceil(experiment.batches_ahead)
    locate_history(own, section, document)
    tp_list = experiment.heterogeneous_rollout.tp_list()
    try:
        # Trying several placements does not change a policy's settings, so they are validated only once.
        if (key := json.dumps([role, entry.kind, own], sort_keys=True, default=str)) not in spec.validated:
            spec.validated[key] = validate(entry.config, own, document, section)
        config = spec.validated[key]
        if (
            spills
            and (share := ceil(experiment.max_concurrent_rollouts / len(tp_list))) > config.max_queue_length
        ):
            config = dataclasses.replace(config, max_queue_length=share)
        _check_replicas(config, tp_list, section, document)
    except UserError:
        raise
    except (Exception, SystemExit) as error:  # Raised by the validation in a user-defined config class.
        what = described(error, entry.config.__module__)
        place = ".".join(map(str, section))
        raise UserError(
            f"{entry.kind} refuses its config: {what}", place=document.origin(section), key=place
        ) from error
    return ChosenPolicy(entry, config)


def _entry(role: Role, kind: object, document: Document) -> PolicyEntry:
    path = (*SECTIONS[role], kind_key(role))
    key = ".".join(map(str, path))
    if not isinstance(kind, str):
        raise UserError(
            (Subject(key), f" must name a policy, such as {DEFAULT_KINDS[role]}"), place=document.origin(path)
        )
    try:
        return document.policies.get((role, kind)) or find_policy(role, kind)
    except UserError as error:
        raise UserError(error, place=document.origin(path), key=key) from error


def _check_keys(own: dict[str, Any], entry: PolicyEntry, document: Document) -> None:
    """Raise UserError if the policy's section has a key that its config lacks, or that every policy shares."""
    section, key = SECTIONS[entry.role], kind_key(entry.role)
    declared = {field.name for field in dataclasses.fields(entry.config)}
    for name in own:
        at = partial(
            UserError, place=document.origin((*section, name)), key=".".join(map(str, (*section, name)))
        )
        if name in SHARED_SETTINGS:
            raise at(f"set {name} at the top of the experiment; every policy shares it")
        if name in declared:
            continue
        if hasattr(entry.config, name):
            where = f" in {line}" if (line := place_of_class(entry.config)) else ""
            raise at(
                f"is no field of {entry.config.__name__}{where}; give it a type there, as in `{name}: int = 1`"
            )
        set_in, chosen_in = (document.origin((*section, each)).file for each in (name, key))
        if set_in and chosen_in and set_in != chosen_in:
            raise at(f"unknown key of {entry.kind}, which {chosen_in.name} selects; delete this line")
        offered = sorted(declared - SHARED_SETTINGS - {key})
        raise at(f"unknown key of {entry.kind}{nearest_hint(name, offered)}")


def _check_replicas(config: Any, tp_degrees: list[int], section: KeyPath, document: Document) -> None:
    if not callable(getattr(config, "check_replicas", None)):
        return
    try:
        config.check_replicas(tp_degrees)
    except ValueError as error:
        field, rest = named_field(error)
        path = (*section, field)
        raise UserError((Subject(".".join(map(str, path))), rest), place=document.origin(path)) from None

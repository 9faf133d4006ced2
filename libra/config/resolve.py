"""From a document to everything a driver needs: experiment, policies, private blocks, and where each came from."""

import dataclasses
import hashlib
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import partial
from math import ceil
from pathlib import Path
from typing import Any, Final, cast

import numpy as np

from libra.config._defaults import with_defaults
from libra.config._executor.block import ExecutorConfig
from libra.config._key_tree import dotted, leaves
from libra.config._reading.origin import DEFAULT
from libra.config._sizes import check_sizes
from libra.config.document import Document, KeyPath, Tree, apply_overrides, locate_files
from libra.config.job._asynchrony import check_work_ahead
from libra.config.job._executor_block import executor_settings, with_derived_settings
from libra.config.job._origins import with_choices_named, with_variables_named
from libra.config.job.trainer_spec import SYNC_MODE, without_aliases
from libra.config.policies._start_ahead import ahead_limits, check_admission
from libra.config.policies.sections import SECTIONS, check_unused_planner, kind_key
from libra.config.problem import planning_problem
from libra.config.router_files import EvidencePaths, evidence_paths, locate_evidence
from libra.config.schema import DEFAULT_KINDS, ExperimentConfig, InstanceConfig
from libra.config.unchecked import origin_at
from libra.config.validate import PRIVATE_BLOCKS, named_field, nearest_hint, take_private, validate
from libra.controller import Controller, ControllerConfig
from libra.core._asynchrony import AGE, AHEAD
from libra.core._parts import Subject
from libra.core.errors import PolicyError, UserError
from libra.core.streams import stream
from libra.policies._answers import place_of_class
from libra.policies._start_ahead import StartAhead
from libra.policies.base import GIVEN, GIVEN_EVERYWHERE, SHARED_SETTINGS, Policy
from libra.policies.guard import described
from libra.policies.kv_aware import KvAware
from libra.policies.planning.replan import ReplanConfig
from libra.policies.planning.splitter import Splitter
from libra.policies.registry import PolicyEntry, Role, find_policy, source_of
from libra.record.manifest import config_sha256
from libra.system._usercode.digest import all_digests, code_of
from libra.system.slurm.config import SlurmConfig
from libra.workloads._real_job import EpisodeSlots
from libra.workloads._shaping.prompt_columns import workload_columns
from libra.workloads.environment import episode_slots

REAL_RUN: Final[Mapping[str, type[Any]]] = {"executor": ExecutorConfig, "slurm": SlurmConfig}
"""The private blocks of a real run."""


@dataclass(frozen=True, slots=True)
class ChosenPolicy:
    """A policy and its validated config."""

    entry: PolicyEntry
    config: Any


@dataclass(frozen=True, slots=True)
class Resolved:
    """A validated experiment. `private[name]` is the validated block of the program that asked for it."""

    experiment: ExperimentConfig
    policies: Mapping[Role, ChosenPolicy]
    private: Mapping[str, Any]
    document: Document
    _executor: ExecutorConfig = dataclasses.field(default_factory=ExecutorConfig, repr=False)

    @property
    def executor(self) -> ExecutorConfig:
        """The settings of a real run. A simulation has them too, but does not store them."""
        return self.private.get("executor", self._executor)

    @property
    def workload_folder(self) -> Path:
        """What the workload's relative paths are relative to."""
        inner = ("simulated",) if self.experiment.workload.kind == "environment" else ()
        return self.document.folder_of(("workload", *inner, "path"))

    def tree(self) -> Tree:
        """Every value, defaults included, as plain data: what is stored with a run and hashed."""
        tree = to_plain(self.experiment)
        for role, chosen in self.policies.items():
            section = SECTIONS[role]
            own = {
                name: value
                for name, value in to_plain(chosen.config).items()
                if name not in SHARED_SETTINGS and name != kind_key(role)
            }
            _put(tree, section, {kind_key(role): chosen.entry.kind, **own})
        for name, block in self.private.items():
            tree[name] = to_plain(block)
        return without_aliases(tree)

    def config_hash(self) -> str:
        """SHA-256 of the resolved values, as the manifest has it."""
        return config_sha256(self.tree())

    def origins(self) -> list[tuple[str, Any, str]]:
        """(key path, value, where it came from) of every leaf, for `--show-config`."""
        rows: list[tuple[str, Any, str]] = []
        flatten(self.tree(), (), self.document, rows)
        return rows

    def shown(self) -> str:
        """What `--show-config` prints: a line per value, with its origin."""
        return "\n".join(f"{path} = {value!r}  # {origin}" for path, value, origin in self.origins())

    def policy_hashes(self) -> dict[str, str]:
        """SHA-256 of each policy's code, by role."""
        return {role: policy_hash(chosen.entry) for role, chosen in self.policies.items()}

    def changed_policies(self, recorded: Mapping[str, str]) -> list[str]:
        """The roles among the recorded hashes whose policy is another one now."""
        entries: dict[str, PolicyEntry] = {role: chosen.entry for role, chosen in self.policies.items()}
        return [
            role for role, known in recorded.items() if role not in entries or _differs(entries[role], known)
        ]

    def build_policies(self, given: Mapping[str, object] | None = None) -> list[Policy]:
        """Fresh policies, each with its own random stream.

        given: what this world has for policies that ask (`libra.policies.base.GIVEN`); costs are added here.
        Raises PolicyError, and UserError where a policy asks for what this world has not.
        """
        experiment = self.experiment
        priced: dict[str, object] = {
            "costs": experiment.rollout_costs(),
            "kv_copies": experiment.migration_cost(),
        }
        if "planning" in self.policies:
            planning: dict[str, Any] = {
                "costs": priced["costs"],
                "transitions": experiment.transition_cost(),
                "train_layout": experiment.train_layout(),
                "problem": planning_problem(experiment, self.policies["routing"].config),
            }
            priced |= planning
            if self.asks_for("splitter"):
                shared = {field.name for field in dataclasses.fields(ReplanConfig)} & SHARED_SETTINGS
                config = ReplanConfig(**{name: getattr(experiment, name) for name in shared})
                priced["splitter"] = Splitter(config, **planning)
        known = {"evidence": (), **priced, **(given or {})}
        built = {role: self._build(role, chosen, known) for role, chosen in self.policies.items()}
        if isinstance(admission := built.get("admission"), KvAware):
            built["routing"] = admission.gate(built["routing"])
        limits = ahead_limits(experiment)
        return [*built.values(), *([StartAhead(limits)] if limits else [])]

    def check_policies(self, given: Collection[str] = ()) -> None:
        """Raise UserError where a policy asks for what a world has not. `given`: what it has, by name."""
        for chosen in self.policies.values():
            missing = chosen.entry.asks - GIVEN_EVERYWHERE - frozenset(given)
            if missing:
                what = "; ".join(f"{name}: {GIVEN[name]}" for name in sorted(missing))
                raise UserError(
                    f"policy {chosen.entry.kind} cannot run here: it asks for {what}; choose another policy"
                )

    def asks_for(self, name: str) -> bool:
        """Whether a policy asks for this (`libra.policies.base.GIVEN`)."""
        return any(name in chosen.entry.asks for chosen in self.policies.values())

    def _build(self, role: Role, chosen: ChosenPolicy, known: Mapping[str, object]) -> Policy:
        policy = chosen.entry.policy
        self.check_policies(known)
        if missing := sorted(chosen.entry.asks - known.keys()):
            raise UserError(
                f"policy {chosen.entry.kind} asks for {', '.join(missing)}, which only a run with a planner has; "
                "name a planner under policies.planning, or as planner= in Python"
            )
        asked = {name: known[name] for name in chosen.entry.asks}
        own_seed = self.experiment.policies.seed
        seed = self.experiment.seed if own_seed is None else own_seed
        try:
            return policy(chosen.config, stream(seed, f"policy.{role}"), **asked)
        except (Exception, SystemExit) as error:
            what = described(error, policy.__module__)
            raise PolicyError(f"policy {chosen.entry.kind} failed when it was constructed: {what}") from error

    def evidence_paths(self) -> EvidencePaths | None:
        """Where evidence is read and written, None where no policy asks for any. The router's settings count."""
        if not any("evidence" in chosen.entry.asks for chosen in self.policies.values()):
            return None
        return evidence_paths(self.policies["routing"].config)

    def build_controller(
        self, given: Mapping[str, object] | None = None, *, debug: bool = False
    ) -> Controller:
        """A fresh controller with fresh policies: for a run, or to replay one. `given`: see `build_policies`."""
        experiment = self.experiment
        limits = ahead_limits(experiment)
        slots = episode_slots(experiment.workload) or EpisodeSlots()
        config = ControllerConfig(
            training=experiment.training,
            total_steps=experiment.total_steps,
            max_head_offpolicyness=experiment.max_head_offpolicyness,
            debug=debug,
            max_environments=limits.max_live if limits else 0,
            tool_slots=slots.num_calls(experiment.cluster.num_nodes),
            reward_slots=slots.rewards,
            rewards_are_calls=slots.rewards_are_calls,
        )
        return Controller(config, self.build_policies(given))

    def prompt_columns(self, controller: Controller) -> Callable[[int], str] | None:
        """Return a simulated workload's columns by prompt id; None if no policy asks for any. Raises UserError."""
        if not (names := controller.prompt_columns):
            return None
        experiment = self.experiment
        return workload_columns(experiment.workload, names, experiment.seed, self.workload_folder)

    def policies_of(self, controller: Controller) -> dict[str, object]:
        """The policy objects of a controller from `build_controller`, by role."""
        return dict(zip(self.policies, controller.policies, strict=False))


def resolve(document: Document, blocks: Mapping[str, type[Any]]) -> Resolved:
    """Validate a complete document. `blocks`: the private blocks to store, with their dataclasses.

    Every program validates the blocks of a real run, so that all refuse a wrong value alike. The result's document
    states trainer and weight sync once (`libra.config.job.trainer_spec`). Raises UserError.
    """
    try:
        return _resolved(document, blocks)
    except UserError as error:
        explained = with_variables_named(with_choices_named(error, document), document)
        if explained is error:
            raise
        raise explained from None


def _resolved(document: Document, blocks: Mapping[str, type[Any]]) -> Resolved:
    runs = "executor" in blocks
    if not document.stored:
        check_sizes(document)
    document = with_defaults(document, runs=runs)
    tree = dict(document.tree)
    try:
        executor = executor_settings(document)
        private = take_private(tree, blocks, document)
        if "slurm" not in blocks and document.tree.get("slurm") is not None:
            validate(SlurmConfig, document.tree["slurm"], document, ("slurm",))
    except UserError as error:
        raise UserError(error, also=_shared_errors(tree, document)) from None
    tree = {key: value for key, value in document.tree.items() if key not in PRIVATE_BLOCKS}
    locate_files(tree, document)
    experiment = validate(ExperimentConfig, tree, document)
    if experiment.cost.sync.mode == "none":
        experiment, document = _without_syncs(experiment, document)
    policies: dict[Role, ChosenPolicy] = {}
    for role, section in SECTIONS.items():
        if role == "planning" and not experiment.global_resource_planner.changes_runs:
            check_unused_planner(document)
            continue
        policies[role] = _choose(role, section, _get(experiment, section), experiment, document)
    check_admission(experiment, policies["admission"].entry, document)
    check_work_ahead(experiment, policies["training"].config, document)
    executor = with_derived_settings(executor, experiment, document)
    if not runs:
        return Resolved(experiment, policies, private, document, executor)
    return with_plans_as_applied(Resolved(experiment, policies, private | {"executor": executor}, document))


def with_plans_as_applied(resolved: Resolved) -> Resolved:
    """The experiment, set to record plans only where a real run could apply none; so its record says what it did."""
    planner = resolved.experiment.global_resource_planner
    if not (planner.enabled and planner.runtime_dynamic_reconfiguration_enabled):
        return resolved
    if planner.runtime_reconfigure_training or planner.runtime_manage_rollout_processes:
        return resolved
    why = "runtime_manage_rollout_processes false"
    resolved.document.replace("global_resource_planner.runtime_dynamic_reconfiguration_enabled", False, why)
    blocks: dict[str, type[Any]] = {name: type(block) for name, block in resolved.private.items()}
    return resolve(resolved.document, blocks)


def _shared_errors(tree: Tree, document: Document) -> list[UserError]:
    """Return what else is wrong with a document whose private block was refused."""
    shared = {key: value for key, value in tree.items() if key not in PRIVATE_BLOCKS}
    try:
        locate_files(shared, document)
        validate(ExperimentConfig, shared, document)
    except UserError as error:
        return [error]
    return []


def policy_hash(entry: PolicyEntry) -> str:
    """SHA-256 of a built-in policy's module, or of the loaded code of the user's own."""
    return entry.digest or (code_of(entry.policy).digest if entry.is_own else _source_hash(entry))


def _source_hash(entry: PolicyEntry) -> str:
    return hashlib.sha256(source_of(entry).encode()).hexdigest()


def _differs(entry: PolicyEntry, recorded: str) -> bool:
    """The first release hashed the source of the user's policies too."""
    if recorded in all_digests(policy_hash(entry)):
        return False
    try:
        return recorded != _source_hash(entry)
    except UserError:
        return True


def _without_syncs(experiment: ExperimentConfig, document: Document) -> tuple[ExperimentConfig, Document]:
    """Engines keep their first weights, so no step may wait for newer ones: both limits lie beyond the run."""
    if experiment.colocate:
        raise UserError(
            "none, but colocated replicas discard their weights at every step; set direct or disk",
            place=origin_at(document, SYNC_MODE),
            key="executor.weight_sync.mode",
        )
    limits = {"sync_interval": experiment.total_steps + 1, "max_head_offpolicyness": experiment.total_steps}
    if experiment.max_batches_ahead is not None:
        limits[AHEAD] = experiment.total_steps
    document = document.copy()
    apply_overrides(document, limits, "executor.weight_sync.mode none")
    return dataclasses.replace(experiment, **limits), document


def hash_tree(tree: Any) -> str:
    """SHA-256 over canonical JSON."""
    return hashlib.sha256(json.dumps(tree, sort_keys=True, default=str).encode()).hexdigest()


def to_plain(value: Any) -> Any:
    """Dataclasses, enums, tuples and paths as dicts, text and lists."""
    if isinstance(value, InstanceConfig) and value.dp == 1:  # Stored jobs are compared with these entries.
        return {"tp": value.tp, "count": value.count}
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {f.name: to_plain(getattr(value, f.name)) for f in dataclasses.fields(value)}
    if isinstance(value, dict):
        return {str(key): to_plain(item) for key, item in cast(dict[Any, Any], value).items()}
    if isinstance(value, (list, tuple)):
        return [to_plain(item) for item in cast(Sequence[Any], value)]
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, Path):
        return str(value)
    if isinstance(value, np.generic):
        return cast(Any, value.item())  # pyright: ignore[reportUnknownMemberType]
    return value


def _choose(
    role: Role,
    section: KeyPath,
    given: dict[str, Any],
    experiment: ExperimentConfig,
    document: Document,
) -> ChosenPolicy:
    own = dict(given)
    key = kind_key(role)
    kind = own.pop(key, DEFAULT_KINDS[role])
    place = ".".join(map(str, section))
    if not isinstance(kind, str):
        raise UserError(
            (Subject(f"{place}.{key}"), f" must name a policy, such as {DEFAULT_KINDS[role]}"),
            place=document.origin((*section, key)),
        )
    try:
        entry = document.policies.get((role, kind)) or find_policy(role, kind)
    except UserError as error:
        raise UserError(error, place=document.origin((*section, key)), key=f"{place}.{key}") from error
    declared = {field.name for field in dataclasses.fields(entry.config)}
    if role == "training" and experiment.stream_training and "stream_training" not in declared:
        raise UserError(
            f"true, but the config of {entry.kind} has no field stream_training; add it there, or set this to "
            "false",
            place=origin_at(document, "stream_training"),
            key="stream_training",
        )
    for name in own:
        at = partial(UserError, place=document.origin((*section, name)), key=f"{place}.{name}")
        if name in SHARED_SETTINGS:
            raise at(f"set {name} at the top of the experiment; every policy shares it")
        if name not in declared:
            if hasattr(entry.config, name):
                where = f" in {line}" if (line := place_of_class(entry.config)) else ""
                raise at(
                    f"is no field of {entry.config.__name__}{where}; give it a type there, as in `{name}: int = 1`"
                )
            offered = sorted(declared - SHARED_SETTINGS - {key})
            raise at(f"unknown key of {entry.kind}{nearest_hint(name, offered)}")
    for name in declared & SHARED_SETTINGS:
        own[name] = to_plain(getattr(experiment, name))
    if role == "admission" and AGE in declared and AHEAD not in declared:
        own[AGE] = ceil(experiment.batches_ahead)  # To such a policy, this one key means the work ahead.
    locate_evidence(own, section, document)
    try:
        config = validate(entry.config, own, document, section)
        _check_replicas(config, experiment.heterogeneous_rollout.tp_list(), section, document)
    except UserError:
        raise
    except (Exception, SystemExit) as error:  # from the checks of a user's own config class
        what = described(error, entry.config.__module__)
        raise UserError(
            f"{entry.kind} refuses its config: {what}", place=document.origin(section), key=place
        ) from error
    return ChosenPolicy(entry, config)


def _check_replicas(config: Any, tp_degrees: list[int], section: KeyPath, document: Document) -> None:
    if not callable(getattr(config, "check_replicas", None)):
        return
    try:
        config.check_replicas(tp_degrees)
    except ValueError as error:
        field, rest = named_field(error)
        path = (*section, field)
        raise UserError((Subject(".".join(map(str, path))), rest), place=document.origin(path)) from None


def _get(config: Any, section: KeyPath) -> dict[str, Any]:
    for name in section:
        config = getattr(config, str(name))
    return config


def _put(tree: Tree, section: KeyPath, value: Any) -> None:
    for name in section[:-1]:
        tree = tree[str(name)]
    tree[str(section[-1])] = value


def flatten(value: Any, place: KeyPath, document: Document, rows: list[tuple[str, Any, str]]) -> None:
    """Append (key path, value, origin) of every leaf of `value`, which stands at `place`."""
    is_tree = _is_section(place, value)
    for path, leaf in leaves(value, _is_section, place) if is_tree else [(place, value)]:
        origin = document.origin(path) if _is_given(document.tree, path) else DEFAULT
        rows.append((dotted(path), leaf, origin.label))


def _is_section(path: KeyPath, value: Any) -> bool:
    return isinstance(value, dict) and value != {}


def _is_given(tree: Any, place: KeyPath) -> bool:
    for key in place:
        if not isinstance(tree, dict) or key not in tree:
            return False
        tree = cast(Tree, tree)[str(key)]
    return True

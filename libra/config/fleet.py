"""Loads a fleet file: several pipelines on one GPU pool, each with its own experiment.

    fleet = load_fleet(Path("experiments/fleet/two_pipelines.yaml"), {"sim": SimConfig})
    for pipeline in fleet.pipelines.values():
        pipeline.spec       # what the pool registers
        pipeline.resolved   # its experiment, resolved like any other

A pipeline's GPU mapping overrides the GPU counts of its experiment file, and counts in the fleet file must agree with
it. TP sizes come from the experiment. `fleet.dual` expands to two pipelines of one experiment. Every pipeline must
pass the registration and topology checks. A run records `ResolvedFleet.tree()`, which loads as the same fleet.
"""

import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from math import inf
from pathlib import Path
from typing import Any, Final, TypeAlias, cast

from libra.config._completion.job import job_of
from libra.config._sizes import check_sizes
from libra.config.document import Document, KeyPath, Tree, apply_sets, load_document
from libra.config.job._memory import PLANS_MEMORY
from libra.config.job._origins import fill
from libra.config.resolve import Resolved, flatten, to_plain
from libra.config.schema import ExperimentConfig, HeterogeneousRolloutConfig
from libra.config.unchecked import origin_at, value_at
from libra.config.validate import take_private, validate
from libra.core.errors import UserError
from libra.core.streams import stream
from libra.cost.transitions import TransitionCost
from libra.fleet._pooled import spare_ranks
from libra.fleet.allocators.registry import ALLOCATORS, DEFAULT_ALLOCATOR, make_allocator
from libra.fleet.controller import Allocation, FleetConfig, FleetController
from libra.fleet.names import Role
from libra.fleet.pipeline import MoveCosts, PipelineSpec
from libra.fleet.registration import Pool, RegistrationRefused, register
from libra.fleet.topology import (
    VARIABLES,
    GpuShare,
    SpareRank,
    check_topology,
    disjoint_split,
    read_gpu_ids,
    shares_of_variables,
)
from libra.record.manifest import config_sha256

GpuIds: TypeAlias = int | str | tuple[int | str, ...]
"""`0-15`, `0,1,2`, one id, or a list of these."""

Experiment: TypeAlias = str | dict[str, Any]
"""Path of an experiment file, relative to the file that names it, or the experiment itself."""


@dataclass(frozen=True, slots=True)
class PipelineSection:
    """One pipeline. Its GPU lists replace the GPU counts of its experiment."""

    experiment: Experiment
    """An experiment file, relative to the fleet file, or the experiment itself."""
    rollout: GpuIds
    """GPUs that its replicas may use."""
    train: GpuIds = ()
    """The trainer's GPUs, a subset of `rollout`."""
    weight: float = 1.0
    """Its relative share of the pool."""
    rollout_tp: int = 0
    """TP size of its replicas; 0 takes the experiment's, which must then have only one."""
    set: dict[str, Any] = field(default_factory=dict[str, Any])
    """Overrides of the experiment, merged as over a `base_config`. A seed here is used unchanged."""

    def __post_init__(self) -> None:
        if not self.weight > 0:
            raise ValueError(f"weight must be above 0, not {self.weight:g}")
        if self.rollout_tp < 0:
            raise ValueError(f"rollout_tp must be at least 0, not {self.rollout_tp}")


@dataclass(frozen=True, slots=True)
class DualSection:
    """Two pipelines of one experiment, `mp1` and `mp2`. Without `MILES_DUAL_*` variables, each gets half the pool."""

    experiment: Experiment
    """An experiment file, relative to the fleet file, or the experiment itself."""
    rollout_gpus: int = 0
    """GPUs of each half, which together must cover the pool; 0 takes the experiment's number."""
    train_gpus: int = 0
    """GPUs of each trainer; 0 takes the experiment's number."""
    rollout_tp: int = 0
    """TP size of the replicas; 0 takes the experiment's."""
    set: dict[str, Any] = field(default_factory=dict[str, Any])
    """Overrides of the experiment, for both pipelines."""

    def __post_init__(self) -> None:
        for name in ("rollout_gpus", "train_gpus", "rollout_tp"):
            if getattr(self, name) < 0:
                raise ValueError(f"{name} must be at least 0, not {getattr(self, name)}")


@dataclass(frozen=True, slots=True)
class FleetSection:
    """The pool and its pipelines."""

    gpus_per_node: int
    """GPUs of each node."""
    num_nodes: int = 1
    """Nodes of the pool."""
    allocator: dict[str, Any] = field(default_factory=dict[str, Any])
    """The allocator's `kind`, by default `fair_share`, and its options."""
    lease_s: float = 0.0
    """Close a pipeline that is silent for this long; 0 never does. A real one is silent only if the driver blocks."""
    move_timeout_s: float = 180.0
    """Fail a pipeline whose replica takes longer than this to wake or sleep."""
    strict: bool = False
    """Stop all pipelines if one fails."""
    spare_rank: SpareRank = "none"
    """Require each pipeline to have a replica outside its own trainer (`own`) or outside all trainers (`pool`)."""
    drain_s: float = 0.0
    """Time for turns to finish before a replica sleeps, below `move_timeout_s`; the rest resume elsewhere."""
    pipelines: dict[str, PipelineSection] = field(default_factory=dict[str, PipelineSection])
    """The pipelines by id, which is text without a colon."""
    dual: DualSection | None = None
    """Two pipelines of one experiment, instead of `pipelines`."""
    yield_after_s: float | None = None
    """Offer a pipeline's GPUs once all its trajectories have waited this long for tools; null never does."""

    def __post_init__(self) -> None:
        _ = self.pool, self.controller()  # which have checks of their own
        if not self.drain_s >= 0:
            raise ValueError(f"drain_s must be at least 0, not {self.drain_s:g}")
        if self.yield_after_s is not None and not 0 <= self.yield_after_s < inf:
            raise ValueError(f"yield_after_s must be at least 0, or null, not {self.yield_after_s:g}")
        if self.drain_s >= self.move_timeout_s:
            raise ValueError(
                f"drain_s must be below move_timeout_s, {self.move_timeout_s:g}, and not {self.drain_s:g}: a "
                "pipeline whose rank drains for longer counts as failed"
            )
        if bool(self.pipelines) == (self.dual is not None):
            raise ValueError("pipelines: name at least one, or give `dual` instead, not both")

    @property
    def pool(self) -> Pool:
        """Its machines."""
        return Pool(self.num_nodes, self.gpus_per_node)

    def controller(self, *, debug: bool = False) -> FleetConfig:
        """Settings of the pool's controller."""
        return FleetConfig(self.lease_s, self.move_timeout_s, self.strict, debug)


@dataclass(frozen=True, slots=True)
class FleetDocument:
    """A fleet file."""

    name: str
    """Name used for run folders and reports."""
    fleet: FleetSection
    description: str = ""
    """Free text about the fleet."""
    seed: int = 0
    """Each pipeline's seed derives from this and its id, so that equal workloads differ."""

    def __post_init__(self) -> None:
        if self.seed < 0:
            raise ValueError(f"seed must be at least 0, not {self.seed}")


_FIELDS: Final = {
    "pipeline_id": "",
    "cluster_device_mappings.actor_train": "train",
    "cluster_device_mappings.actor_infer": "rollout",
    "cluster_tp_configs.actor_train": "experiment.trainer",
    "cluster_tp_configs.actor_infer": "rollout_tp",
}
"""Where the user wrote what registration has under another name."""

_INSTANCES: Final = "heterogeneous_rollout.instances"


@dataclass(frozen=True, slots=True)
class ResolvedPipeline:
    """spec: what the pool registers. resolved: its experiment, whose counts of GPUs are those of `spec`."""

    spec: PipelineSpec
    resolved: Resolved

    def tree(self) -> Tree:
        """As it would stand under `fleet.pipelines` with nothing left to look up."""
        train = self.spec.clusters.get(Role.ACTOR_TRAIN)
        return {
            "experiment": self.resolved.tree(),
            "train": list(train.gpu_ids) if train else [],
            "rollout": list(self.spec.rollout.gpu_ids),
            "rollout_tp": self.spec.rollout.tp,
            "weight": self.spec.weight,
        }


def resolve_pipeline(
    name: str,
    config: FleetDocument,
    document: Document,
    blocks: Mapping[str, type[Any]],
    stored: Tree | None = None,
) -> ResolvedPipeline:
    """Pipeline `name` of the document. blocks, stored: see `job_of`. Raises UserError."""
    section, pool, place = config.fleet.pipelines[name], config.fleet.pool, _place(name)
    experiment, own = experiment_document(document, place, section.experiment)
    try:
        _refuse_dp(experiment)
        rollout_tp = section.rollout_tp or _only_tp(experiment)
        share = GpuShare(_gpu_ids(section.train, "train", pool), _gpu_ids(section.rollout, "rollout", pool))
        _register(name, section, share, pool, {"actor_infer": rollout_tp, "actor_train": 1})
        fleet_seed = int(stream(config.seed, f"pipeline.{name}").integers(2**31))
        _Fitting(experiment, own, document, place).fit(share, rollout_tp, pool.gpus_per_node, fleet_seed)
        resolved = job_of(experiment, blocks, stored=stored).resolved
        _check_shared(resolved)
        train_tp = resolved.experiment.train_layout().tp if share.train else 1
        costs = move_costs(resolved.experiment, rollout_tp, config.fleet.drain_s)
        tp_configs = {"actor_infer": rollout_tp, "actor_train": train_tp}
        spec = _register(name, section, share, pool, tp_configs, costs)
        _check_streaming(resolved, spec)
        return ResolvedPipeline(spec, resolved)
    except RegistrationRefused as refused:
        raise registration_error(refused, name, document) from None
    except UserError as error:
        raise UserError(error, place=f"pipeline {name}") from None


def move_costs(experiment: ExperimentConfig, tp: int, drain_s: float) -> MoveCosts:
    """Of a rollout engine of `tp` GPUs that drops its weights when it sleeps and gets the newest when it wakes."""
    sync = experiment.sync_cost()
    transitions = TransitionCost(sync, experiment.cost.transition)
    # A waking engine is paused already, so it pays only the longer of the two fixed times.
    overlap_s = min(transitions.config.wake_fixed_s, sync.config.load_fixed_s)
    wake_s = transitions.wake_s(tp, 2) + sync.load_s(tp) - overlap_s
    return MoveCosts(drain_s + transitions.sleep_s(tp, 2), wake_s)


def registration_error(refused: RegistrationRefused, name: str, document: Document) -> UserError:
    """The same complaint about what the user wrote for pipeline `name`."""
    field = _FIELDS.get(refused.field, refused.field)
    path = (*_place(name), *filter(None, field.split(".")))
    return UserError(f"{document.origin(path)}: {'.'.join(path)}: {refused.problem}")


def experiment_document(document: Document, place: KeyPath, given: Experiment) -> tuple[Document, Document]:
    """The experiment of the section at `place`, with the changes of its `set`; and what the document itself says of
    it, which is all of it or only these changes. Raises UserError.
    """
    at = (*place, "experiment")
    own = document.section(at)
    own.merge(_shared_blocks(document))
    own.merge(document.section((*place, "set")))
    if not isinstance(given, str):
        return own.copy(), own
    path = document.folder_of(at) / given
    if not path.is_file():
        raise UserError(f"{document.origin(at)}: {'.'.join(map(str, at))}: there is no file {path}")
    experiment = load_document(path)
    experiment.merge(own)
    return experiment, own


def _shared_blocks(document: Document) -> Document:
    """`executor:` and `slurm:` at the top of a fleet file, which hold for all of its pipelines."""
    shared = document.copy()
    shared.tree = {key: shared.tree[key] for key in ("executor", "slurm") if shared.tree.get(key) is not None}
    return shared


def engines_of(experiment: Document) -> list[int]:
    """GPUs of each of its engines, as the experiment has them. Raises UserError."""
    place = ("heterogeneous_rollout",)
    rollout = experiment.tree.get(place[0], {})
    return validate(HeterogeneousRolloutConfig, rollout, experiment, place).tp_list()


def _refuse_dp(experiment: Document) -> None:
    """A fleet writes its pipelines' replicas anew, as plain TP."""
    instances = value_at(experiment, _INSTANCES)
    entries = cast(list[Any], instances) if isinstance(instances, list) else []
    if any(isinstance(each, dict) and cast(dict[str, Any], each).get("dp", 1) != 1 for each in entries):
        raise UserError(
            "has dp, which the pipelines of a fleet cannot have",
            place=origin_at(experiment, _INSTANCES),
            key=_INSTANCES,
            fix="leave it out",
        )


def _place(name: str) -> tuple[str, ...]:
    return ("fleet", "pipelines", name)


def _gpu_ids(given: GpuIds, field: str, pool: Pool) -> tuple[int, ...]:
    gpu_ids: list[int] = []
    for item in given if isinstance(given, tuple) else (given,):
        gpu_ids += read_gpu_ids(item, field, pool) if isinstance(item, str) else (item,)
    return tuple(gpu_ids)


def _register(
    name: str,
    section: PipelineSection,
    share: GpuShare,
    pool: Pool,
    tp_configs: Mapping[str, int],
    costs: MoveCosts | None = None,
) -> PipelineSpec:
    """Without a trainer where no `train` is given; one that names no GPU is refused."""
    mappings = {"actor_infer": share.rollout, "actor_train": share.train}
    if section.train == ():
        tp_configs, mappings = {"actor_infer": tp_configs["actor_infer"]}, {"actor_infer": share.rollout}
    return register(name, tp_configs, mappings, pool, weight=section.weight, costs=costs)


def _only_tp(experiment: Document) -> int:
    """GPUs of an engine, where all have as many."""
    degrees = sorted(set(engines_of(experiment)))
    if len(degrees) == 1:
        return degrees[0]
    raise UserError(
        f"{experiment.origin(tuple(_INSTANCES.split('.')))}: {_INSTANCES}: has engines of "
        f"{', '.join(map(str, degrees))} GPUs, but a fleet pipeline needs one size; set rollout_tp"
    )


def _check_shared(resolved: Resolved) -> None:
    """What an experiment may do on GPUs of its own, and not on shared ones."""
    experiment = resolved.experiment
    if not experiment.training:
        return
    experiment.require_trainer_fits()
    if experiment.global_resource_planner.changes_runs:
        raise UserError(
            f"{resolved.document.origin(('global_resource_planner',))}: global_resource_planner: would move "
            "GPUs, but in a fleet only the allocator may; set enabled and elastic_hybrid_planning_enabled to "
            "false"
        )
    if experiment.cost.sync.mode == "direct":
        others = "disk" if experiment.trainer.implementation == "libra" else "host or disk"
        raise UserError(
            f"{resolved.document.origin(('cost', 'sync', 'mode'))}: cost.sync.mode: direct takes weights from "
            f"the trainer's GPUs, which another pipeline may hold when an engine wakes; use {others}"
        )


def _check_streaming(resolved: Resolved, spec: PipelineSpec) -> None:
    if resolved.experiment.stream_training and not spare_ranks(spec):
        raise UserError(
            f"{resolved.document.origin(('stream_training',))}: stream_training: true, but every replica is on the "
            "trainer's GPUs, so none could generate while it computes; add GPUs to rollout, or set it to false"
        )


@dataclass(frozen=True, slots=True)
class _Fitting:
    """Gives an experiment the GPUs of its mapping, a name and a seed.

    own: what the fleet's document says of it: of GPUs that must agree, and of name and seed it counts.
    """

    experiment: Document
    own: Document
    document: Document
    place: KeyPath

    def fit(self, share: GpuShare, rollout_tp: int, gpus_per_node: int, seed: int) -> None:
        """The cluster is what trainer and rollout take apart, so that the experiment runs alone too."""
        train_gpus, rollout_gpus = len(share.train), len(share.rollout)
        num_nodes = -(-(train_gpus + rollout_gpus) // gpus_per_node)
        self._set("train_gpus", train_gpus, "train")
        self._set("colocate", False, "train")  # in a pool, overlapping mappings say which GPUs are shared
        self._set("cluster.gpus_per_node", gpus_per_node, "rollout")
        self._set("cluster.num_nodes", num_nodes, "rollout")
        self._set(_INSTANCES, [{"tp": rollout_tp, "count": rollout_gpus // rollout_tp}], "rollout")
        name = self.experiment.tree.get("name", "experiment")
        self._set_default("name", f"{name}-{self.place[-1]}", "the pipeline's name")
        self._set_default("seed", seed, "the fleet's seed and the pipeline's name")
        # Other pipelines keep memory on the same GPUs, which a job's own memory plan would take for free.
        fill(self.experiment, {PLANS_MEMORY: False})

    def _set(self, dotted: str, value: Any, field: str) -> None:
        """What follows from the mapping in `field`."""
        given = self._own(dotted)
        if given is not None and given != value:
            raise UserError(
                f"{self.own.origin(tuple(dotted.split('.')))}: {dotted}: {given} disagrees with the mapping "
                f"{'.'.join(map(str, self.place))}.{field}, by which it is {value}; leave it out"
            )
        self.experiment.replace(dotted, value, self.document.origin((*self.place, field)))

    def _set_default(self, key: str, value: Any, origin: str) -> None:
        if self._own(key) is None:
            self.experiment.replace(key, value, origin)

    def _own(self, dotted: str) -> Any:
        node: Any = self.own.tree
        for key in dotted.split("."):
            node = cast(Tree, node).get(key) if isinstance(node, dict) else None
        return node


def with_dual(
    document: Document, fleet: FleetSection, dual: DualSection, variables: Mapping[str, str]
) -> Document:
    """The document with `fleet.pipelines` in place of `fleet.dual`. Raises UserError."""
    place = ("fleet", "dual")
    try:
        shares = shares_of_variables(variables, fleet.pool)
    except RegistrationRefused as refused:
        raise UserError(str(refused)) from None  # its field is the variable
    named = shares is not None
    if shares is None:
        shares = _halves(document, fleet, dual)
    written = document.copy()
    written.replace("fleet.dual", None, document.origin(place))
    written.replace("fleet.pipelines", {}, document.origin(place))
    for index, (share, pair) in enumerate(zip(shares, VARIABLES, strict=True), start=1):
        own = document.section(place)
        for key, gpu_ids, variable in (("train", share.train, pair[0]), ("rollout", share.rollout, pair[1])):
            own.tree.pop(f"{key}_gpus", None)
            own.replace(key, list(gpu_ids), variable if named else document.origin(place))
        _put(written, ("fleet", "pipelines", f"mp{index}"), own)
    return written


def _halves(document: Document, fleet: FleetSection, dual: DualSection) -> tuple[GpuShare, ...]:
    experiment, _ = experiment_document(document, ("fleet", "dual"), dual.experiment)
    rollout_gpus = dual.rollout_gpus or sum(engines_of(experiment))
    given: Any = experiment.tree.get("train_gpus", 0)
    train_gpus = dual.train_gpus or (given if isinstance(given, int) else 0)
    try:
        return disjoint_split(fleet.pool, rollout_gpus, train_gpus)
    except RegistrationRefused as refused:
        at = document.origin(("fleet", "dual", refused.field))
        raise UserError(f"{at}: fleet.dual.{refused}") from None


def _put(document: Document, place: tuple[str, ...], section: Document) -> None:
    """Put a mapping with its origins into a document; what holds it is there."""
    node: Tree = document.tree
    for key in place[:-1]:
        node = node[key]
    node[place[-1]] = section.tree
    document.origins[place] = section.source
    document.origins.update({(*place, *path): origin for path, origin in section.origins.items()})


@dataclass(frozen=True, slots=True)
class ResolvedFleet:
    """A validated fleet. pipelines: by id, in the order of the document. private: see `Resolved`."""

    config: FleetDocument
    pipelines: Mapping[str, ResolvedPipeline]
    private: Mapping[str, Any]
    document: Document

    @property
    def pool(self) -> Pool:
        """The machines."""
        return self.config.fleet.pool

    @property
    def specs(self) -> tuple[PipelineSpec, ...]:
        """What the pool registers."""
        return tuple(pipeline.spec for pipeline in self.pipelines.values())

    def tree(self) -> Tree:
        """Every value, defaults included, as plain data: what is stored with a run and hashed."""
        tree = to_plain(self.config)
        del tree["fleet"]["dual"]  # its pipelines are there
        tree["fleet"]["pipelines"] = {name: pipeline.tree() for name, pipeline in self.pipelines.items()}
        return tree | {name: to_plain(block) for name, block in self.private.items()}

    def build_controller(self, *, debug: bool = False) -> FleetController:
        """A fresh controller with a fresh allocator: for a run, or to replay one. Raises UserError."""
        options = dict(self.config.fleet.allocator)
        allocator = make_allocator(str(options.pop("kind", DEFAULT_ALLOCATOR)), **options)
        config = self.config.fleet.controller(debug=debug)
        return FleetController(self.pool.num_gpus, Allocation(allocator), config)

    def config_hash(self) -> str:
        """SHA-256 of the resolved values."""
        return config_sha256(self.tree())

    def origins(self) -> list[tuple[str, Any, str]]:
        """(key path, value, where it came from) of every leaf, for `--show-config`."""
        tree = self.tree()
        experiments = {name: own.pop("experiment") for name, own in tree["fleet"]["pipelines"].items()}
        rows: list[tuple[str, Any, str]] = []
        flatten(tree, (), self.document, rows)
        for name in experiments:
            for path, value, origin in self.pipelines[name].resolved.origins():
                rows.append((f"fleet.pipelines.{name}.experiment.{path}", value, origin))
        return rows

    def shown(self) -> str:
        """What `--show-config` prints: a line per value, with its origin."""
        return "\n".join(f"{path} = {value!r}  # {origin}" for path, value, origin in self.origins())


def load_fleet(
    path: Path,
    blocks: Mapping[str, type[Any]] | None = None,
    *,
    sets: Iterable[str] = (),
    variables: Mapping[str, str] | None = None,
) -> ResolvedFleet:
    """Read a document with its `--set` assignments. See `resolve_fleet`."""
    document = load_document(path)
    apply_sets(document, sets)
    return resolve_fleet(document, blocks, variables=variables)


def resolve_fleet(
    document: Document,
    blocks: Mapping[str, type[Any]] | None = None,
    own_blocks: Mapping[str, type[Any]] | None = None,
    *,
    variables: Mapping[str, str] | None = None,
    stored: Callable[[str, str], Tree | None] = lambda fleet, pipeline: None,
) -> ResolvedFleet:
    """Validate a document. Raises UserError.

    blocks: private blocks to read in the pipelines' experiments, see `resolve`; own_blocks: those of the document
    itself. variables: in place of the environment, which is read only for `fleet.dual`. stored: gives the
    configuration of the run that a pipeline resumes, by the names of the fleet and the pipeline.
    """
    if not document.stored:
        check_sizes(document)
    tree = dict(document.tree)
    private = take_private(tree, own_blocks or {}, document)
    _refuse_experiment_keys(document)
    config = validate(FleetDocument, tree, document)
    if config.fleet.dual is not None:
        given = os.environ if variables is None else variables  # noqa: TID251 - read here and nowhere else
        document = with_dual(document, config.fleet, config.fleet.dual, given)
        config = validate(FleetDocument, {**tree, "fleet": document.tree["fleet"]}, document)
    fleet = replace(config.fleet, allocator=_allocator(config.fleet.allocator, document))
    config = replace(config, fleet=fleet)
    pipelines = {
        name: resolve_pipeline(name, config, document, blocks or {}, stored(config.name, name))
        for name in config.fleet.pipelines
    }
    _check_together(config, pipelines, document)
    return ResolvedFleet(config, pipelines, private, document)


def _refuse_experiment_keys(document: Document) -> None:
    """Say where a key of an experiment belongs, if one stands at the top of a fleet file."""
    fleet = document.section(("fleet",)).tree
    misplaced = {each.name for each in fields(ExperimentConfig)} - {
        each.name for each in fields(FleetDocument)
    }
    for key in document.tree:
        if fleet and key in misplaced:
            path = next((path for path in document.origins if path[:1] == (key,)), (key,))
            dotted, holder = ".".join(map(str, path)), "dual" if fleet.get("dual") else "pipelines.NAME"
            raise UserError(
                f"{document.origin(path)}: {dotted}: is a key of an experiment, not of a fleet; "
                f"set fleet.{holder}.set.{dotted}"
            )


def _allocator(given: Mapping[str, Any], document: Document) -> dict[str, Any]:
    """The section with all fields of its allocator, checked by that allocator's own config."""
    place = ("fleet", "allocator")
    own = dict(given)
    kind = own.pop("kind", DEFAULT_ALLOCATOR)
    if not isinstance(kind, str) or kind not in ALLOCATORS:
        known = ", ".join(ALLOCATORS)
        raise UserError(
            f"{document.origin((*place, 'kind'))}: fleet.allocator: no kind {kind!r}; known: {known}"
        )
    return {"kind": kind, **to_plain(validate(ALLOCATORS[kind].config, own, document, place))}


def _check_together(
    config: FleetDocument, pipelines: Mapping[str, ResolvedPipeline], document: Document
) -> None:
    """What one pipeline cannot know of the others."""
    hardware = {name: pipeline.resolved.experiment.hardware_config for name, pipeline in pipelines.items()}
    first = next(iter(hardware))
    for name, gpu in hardware.items():
        if gpu != hardware[first]:
            raise UserError(
                f"{document.origin(('fleet', 'pipelines', name))}: fleet.pipelines.{name}: its hardware_config is "
                f"{gpu}, that of {first} is {hardware[first]}; a pool has GPUs of one kind"
            )
    try:
        specs = [pipeline.spec for pipeline in pipelines.values()]
        check_topology(specs, config.fleet.pool, config.fleet.spare_rank)
    except RegistrationRefused as refused:
        raise registration_error(refused, refused.pipeline_id, document) from None

"""A job as its user wrote it, validated once."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import reduce
from typing import Any, Final

from libra.config.document import locate_files
from libra.config.reading.origin import Origin
from libra.config.reading.sources import source_document, source_places
from libra.config.reading.tree import Document, Tree
from libra.config.schema import ClusterConfig, ExperimentConfig, InstanceConfig
from libra.config.tasks.registry import (
    PLACE,
    TASK_CONFIGS,
    TaskConfig,
    asks_for_generated_tasks,
    lacks_data,
    merged,
    task_config,
)
from libra.config.unchecked import origin_at
from libra.config.validate import PRIVATE_BLOCKS, nearest_hint, validate
from libra.core.errors import UserError, all_of
from libra.job.spec.section import default_of
from libra.job.spec.sections import ExecutorSpec, ExperimentSpec, InstanceSpec
from libra.system.slurm.config import SlurmConfig
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.mix import MixSource, MixWorkload, in_source
from libra.workloads.preset import preset_names

INSTANCES: Final = "heterogeneous_rollout.instances"


@dataclass(slots=True)
class Spec:
    """A job's validated settings, in which `None` means unset. Derivation sets the rest on a copy.

    Attributes:
        task: The settings of a built-in task, or None for any other workload.
        private: The caller's own blocks, such as `sim`, by name.
        document: The config tree, which has each value's origin.
        runs: Whether the job is for the executor.
        chosen: The value and origin of each key that Libra has chosen so far.
        validated: The policies' configs by their settings, which all copies of the spec share.
    """

    experiment: ExperimentSpec
    executor: ExecutorSpec
    slurm: SlurmConfig
    task: TaskConfig | None
    private: Mapping[str, Any]
    document: Document
    runs: bool
    chosen: dict[str, tuple[Any, Origin]] = field(default_factory=dict[str, tuple[Any, Origin]])
    validated: dict[str, Any] = field(default_factory=dict[str, Any])

    def copy(self) -> "Spec":
        """Return a copy that can be changed independently."""
        sections = {"experiment": self.experiment.copy(), "executor": self.executor.copy()}
        return replace(self, **sections, document=self.document.copy(), chosen=dict(self.chosen))

    def choose(self, settings: Mapping[str, Any], origin: Origin) -> dict[str, Any]:
        """Set the unset ones of these dotted keys, also in the config tree, and return those.

        The tree keeps such a choice, so that resolving it again needs neither the table nor the planner.
        """
        missing = {key: value for key, value in settings.items() if getattr(*self._holder(key)) is None}
        for key, value in missing.items():
            typed = tuple(InstanceSpec(**each).counted() for each in value) if key == INSTANCES else value
            setattr(*self._holder(key), typed)
            self.document.replace(key, value, origin)
            self.chosen[key] = value, origin
        return missing

    def unset(self, *keys: str) -> None:
        """Forget the values of these dotted keys."""
        for key in keys:
            holder, name = self._holder(key)
            vars(holder).pop(name, None)
            self.document.remove(key)

    def credit(self, key: str, value: Any, origin: Origin) -> None:
        """Record where a derived value comes from, without storing it in the config tree."""
        self.document.origins[tuple(key.split("."))] = origin
        self.chosen[key] = value, origin

    def error(self, key: str, problem: str) -> UserError:
        """Return an error about a key, which cites the file and line that set it."""
        return UserError(problem, place=origin_at(self.document, key), key=key)

    def _holder(self, key: str) -> tuple[object, str]:
        *sections, name = key.split(".")
        return reduce(getattr, sections, self if sections[:1] == ["executor"] else self.experiment), name

    @property
    def environment(self) -> EnvironmentWorkload | None:
        """The workload, if it is a task that the executor can run."""
        workload = self.experiment.workload
        return workload if isinstance(workload, EnvironmentWorkload) else None

    @property
    def mix(self) -> MixWorkload | None:
        """The workload, if it is a mix."""
        workload = self.experiment.workload
        return workload if isinstance(workload, MixWorkload) else None

    def source(self, name: str) -> "Spec":
        """Return a copy of the job in which a source of its mix is the only workload. May raise UserError."""
        assert self.mix is not None
        own = replace(self.copy(), document=source_document(self.document, name))
        own.experiment.workload = self.mix.sources[name].workload
        with in_source(name):
            _set_task(own)
        return own

    @property
    def is_on_cpu(self) -> bool:
        """Whether CPU processes stand in for the GPUs."""
        return self.experiment.hardware_config == "CPU"

    @property
    def cluster(self) -> ClusterConfig:
        """The cluster's size. Raises UserError if it is out of range."""
        return self.experiment.cluster.built(self.document, ("cluster",))

    @property
    def instances(self) -> tuple[InstanceConfig, ...] | None:
        """The rollout replicas. An entry whose count is still open counts as one replica."""
        listed = self.experiment.heterogeneous_rollout.instances
        if listed is None:
            return None
        return tuple(each.counted() if isinstance(each, InstanceSpec) else each for each in listed)

    @property
    def train_gpus(self) -> int | None:
        """The trainer's GPU count, or the lowest one if it is given as `{at_least: N}`."""
        given = self.experiment.train_gpus
        return given["at_least"] if isinstance(given, dict) else given

    @property
    def is_placed(self) -> bool:
        """Whether the job names both its replicas and its trainer's GPUs."""
        return self.instances is not None and self.train_gpus is not None

    @property
    def needs_data(self) -> bool:
        """Whether a real run would train on generated tasks, although the job does not ask for them."""
        is_asked = self.environment is not None and asks_for_generated_tasks(self.environment.environment)
        return lacks_data(self.task) and not is_asked and not self.executor.playback

    def size(self, name: str) -> int:
        """Return a top-level count such as `batch_size`, or its constant default while it is unset."""
        return getattr(self.experiment, name) or default_of(ExperimentConfig, name)


def parse(document: Document, blocks: Mapping[str, type[Any]], tree: Tree) -> Spec:
    """Validate each block of a loaded config, including those that only the other program reads.

    Args:
        blocks: The caller's own blocks, such as `sim`, each with the dataclass that validates it.
        tree: The values to validate, from `tree_to_validate`.

    Raises:
        UserError: If a key is unknown or a value has the wrong type. The error lists each such key.
    """
    classes = {**blocks, "executor": ExecutorSpec, "slurm": SlurmConfig}
    found: dict[str, Any] = {}
    errors: list[UserError] = []
    for name in (*(each for each in PRIVATE_BLOCKS if each in classes), ""):
        try:
            found[name] = _block(name, classes.get(name, ExperimentSpec), tree, document)
        except UserError as error:
            errors.append(error)
    if errors:
        raise all_of(errors)
    private = {name: found[name] for name in blocks if name != "executor"}
    spec = Spec(found[""], found["executor"], found["slurm"], None, private, document, "executor" in blocks)
    _check_trainer_size(spec)
    _set_task(spec)
    return spec


def _set_task(spec: Spec) -> None:
    # A stored simulation may have keys that no release checked.
    if spec.environment and (spec.runs or not spec.document.stored):
        spec.task = _task(spec.environment.environment, spec)


def _block(name: str, config: type[Any], tree: Tree, document: Document) -> Any:
    if name:
        return validate(config, {} if tree.get(name) is None else tree[name], document, (name,))
    shared = {key: value for key, value in tree.items() if key not in PRIVATE_BLOCKS}
    locate_files(shared, document)
    for source in source_places(document):  # A workload's own checks do not know which source it is.
        if "workload" in (given := tree["workload"]["sources"][source]):
            with in_source(source):
                validate(MixSource, {"workload": given["workload"]}, source_document(document, source))
    return validate(config, shared, document)


def _check_trainer_size(spec: Spec) -> None:
    given = spec.experiment.train_gpus
    if isinstance(given, dict):
        least = given.get("at_least")
        if type(least) is not int or least < 1 or len(given) > 1:
            raise spec.error(
                "train_gpus", f"must be a whole number, or {{at_least: N}} with N of 1 or more, not {given}"
            )


def _task(settings: Mapping[str, Any], spec: Spec) -> TaskConfig | None:
    """Validate a built-in task's settings. Only the executor can load and check a user's own task."""
    kind = settings.get("kind")
    if isinstance(kind, str) and kind in TASK_CONFIGS:
        task = task_config(settings, spec.document)
        overrides = spec.executor.evaluation.environment if spec.executor.evaluation else {}
        # The executor checks them with its held-out data, which only it can find.
        if overrides and overrides.get("kind", kind) == kind and not spec.runs:
            task_config(merged(settings, overrides), spec.document, ("executor", "evaluation", "environment"))
        return task
    if isinstance(kind, str) and ":" not in kind and kind not in preset_names():
        known = [*TASK_CONFIGS, "file.py:Class"]
        raise spec.error(
            ".".join((*map(str, PLACE), "kind")),
            f"no environment {kind!r}{nearest_hint(kind, known, 'known')}",
        )
    return None

"""A search's job with other limits, GPUs or slots, and the setups that it then has."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import ceil
from typing import Any, Final

from libra.config._completion.candidates import SEQUENCES
from libra.config._completion.job import complete
from libra.config.document import Document, apply_overrides
from libra.config.job._aliases import remove
from libra.config.job._origins import is_chosen
from libra.config.schema import ExperimentConfig
from libra.core._asynchrony import AGE, AHEAD
from sim.search.setups import Setup
from sim.search.space import Space

_NODES: Final = "cluster.num_nodes"
_PER_NODE: Final = "cluster.gpus_per_node"
_FOLLOW_THE_GPUS: Final = (
    "train_gpus",
    "colocate",
    "heterogeneous_rollout.instances",
    "trainer.train_dp_size",
)
_OPEN_UNLESS_GIVEN: Final = (
    *(f"trainer.train_{size}_size" for size in ("tp", "pp", "cp", "ep")),
    "trainer.micro_batch_tokens",
    SEQUENCES,
)


@dataclass(frozen=True, slots=True)
class Scope:
    """What a search may vary, as the arguments of `Space`."""

    keep: Collection[str]
    static: bool
    fp8: bool


class VariedSpace(Space):
    """The setups of a job with some changes. These are among each setup's settings, and so name its trials."""

    def __init__(self, document: Document, changes: Mapping[str, Any], scope: Scope) -> None:
        self.changes = dict(changes)
        super().__init__(
            _changed(document, changes, scope), keep=scope.keep, static=scope.static, fp8=scope.fp8
        )

    def settings(self, setup: Setup) -> dict[str, Any]:
        """Key paths and values that make the experiment this setup."""
        return self.changes | super().settings(setup)


def _changed(given: Document, changes: Mapping[str, Any], scope: Scope) -> Document:
    """On other GPUs, the job needs any placement that fits, which the planner gives it. Raises UserError."""
    document = given.copy()
    apply_overrides(document, changes, "the search")
    if _NODES not in changes:
        return document
    for key in (*_FOLLOW_THE_GPUS, *(key for key in _OPEN_UNLESS_GIVEN if is_chosen(given, key))):
        remove(document, key)
    if "colocate" in scope.keep:
        apply_overrides(document, {"colocate": bool(given.tree.get("colocate"))}, "the search")
    complete(document, frees_trainer=True)
    return document


def with_batches_ahead(experiment: ExperimentConfig, ahead: int) -> dict[str, Any]:
    """Return the limits for so many batches ahead. An age limit that the job gives apart from them is not lowered."""
    if experiment.max_batches_ahead is None:
        return {AGE: ahead}
    return {AHEAD: ahead, AGE: max(ahead, experiment.max_head_offpolicyness)}


def smaller_clusters(experiment: ExperimentConfig) -> list[dict[str, Any]]:
    """Return the settings of smaller clusters, the largest first: whole nodes, and then parts of one."""
    num_nodes, per_node = experiment.cluster.num_nodes, experiment.cluster.gpus_per_node
    eighths = {ceil(num_nodes * part / 8) for part in range(1, 8)}
    halves = {num_nodes >> times for times in range(1, num_nodes.bit_length())}
    sizes = [(count, per_node) for count in sorted((eighths | halves) - {num_nodes}, reverse=True)]
    sizes += [(1, count) for count in range(per_node - 1, 0, -1) if count % 2 == 0 or count == 1]
    return [{_NODES: count, _PER_NODE: gpus} for count, gpus in sizes]


def num_gpus_of(changes: Mapping[str, Any]) -> int:
    """Return the size of one of those clusters."""
    return changes[_NODES] * changes[_PER_NODE]

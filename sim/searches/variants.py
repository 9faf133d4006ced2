"""Search spaces for variants of a job with different staleness limits, GPUs or tool slots."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import ceil
from typing import Any, Final

from libra.config.document import apply_overrides
from libra.config.reading.tree import Document
from libra.config.schema import ExperimentConfig
from libra.core.asynchrony import AGE, AHEAD
from libra.job.choices import is_chosen
from libra.job.spec import SEQUENCES
from sim.searches.setups import Setup
from sim.searches.space import Space

_NODES: Final = "cluster.num_nodes"
_PER_NODE: Final = "cluster.gpus_per_node"
_PLACEMENT_KEYS: Final = (
    "train_gpus",
    "colocate",
    "heterogeneous_rollout.instances",
    "trainer.train_dp_size",
)
_REPLANNED_UNLESS_SET: Final = (
    *(f"trainer.train_{size}_size" for size in ("tp", "pp", "cp", "ep")),
    "trainer.micro_batch_tokens",
    SEQUENCES,
)


@dataclass(frozen=True, slots=True)
class Scope:
    """The options that limit what a search may vary, passed on to `Space`."""

    keep: Collection[str]
    static: bool
    fp8: bool


class VariedSpace(Space):
    """The search space of a job with config overrides applied.

    Each setup's settings include the overrides, so its results are stored apart from the original job's.
    """

    def __init__(self, document: Document, changes: Mapping[str, Any], scope: Scope) -> None:
        self.changes = dict(changes)
        super().__init__(
            _changed(document, changes, scope), keep=scope.keep, static=scope.static, fp8=scope.fp8
        )

    def settings(self, setup: Setup) -> dict[str, Any]:
        """Return the config overrides for a setup, including this space's own changes."""
        return self.changes | super().settings(setup)


def _changed(given: Document, changes: Mapping[str, Any], scope: Scope) -> Document:
    """Return a copy of the config with `changes` applied. May raise UserError.

    If the cluster size changes, the planner chooses a new placement that fits.
    """
    document = given.copy()
    apply_overrides(document, changes, "the search")
    if _NODES not in changes:
        return document
    for key in (*_PLACEMENT_KEYS, *(key for key in _REPLANNED_UNLESS_SET if is_chosen(given, key))):
        document.remove(key)
    if "colocate" in scope.keep:
        apply_overrides(document, {"colocate": bool(given.tree.get("colocate"))}, "the search")
    return document


def with_batches_ahead(experiment: ExperimentConfig, ahead: int) -> dict[str, Any]:
    """Return config overrides that let rollout run `ahead` batches ahead of training.

    A separately configured limit on sample age is never lowered.
    """
    if experiment.max_batches_ahead is None:
        return {AGE: ahead}
    return {AHEAD: ahead, AGE: max(ahead, experiment.max_head_offpolicyness)}


def smaller_clusters(experiment: ExperimentConfig) -> list[dict[str, Any]]:
    """Return config overrides for smaller clusters, largest first: whole nodes, then parts of a node."""
    num_nodes, per_node = experiment.cluster.num_nodes, experiment.cluster.gpus_per_node
    eighths = {ceil(num_nodes * part / 8) for part in range(1, 8)}
    halves = {num_nodes >> times for times in range(1, num_nodes.bit_length())}
    sizes = [(count, per_node) for count in sorted((eighths | halves) - {num_nodes}, reverse=True)]
    sizes += [(1, count) for count in range(per_node - 1, 0, -1) if count % 2 == 0 or count == 1]
    return [{_NODES: count, _PER_NODE: gpus} for count, gpus in sizes]


def num_gpus_of(changes: Mapping[str, Any]) -> int:
    """Return the total GPU count in a set of cluster size overrides."""
    return changes[_NODES] * changes[_PER_NODE]

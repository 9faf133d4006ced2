"""Give an experiment that names no GPU split a valid one, for the commands that are asked to find the best."""

from collections.abc import Iterator
from math import prod
from typing import Any, Final

from libra.config.document import Document, apply_overrides
from libra.config.resolve import resolve
from libra.config.schema import ClusterConfig
from libra.config.unchecked import value_at
from libra.config.validate import validate
from libra.core.errors import UserError

STARTING_SPLIT: Final = "the starting split"
"""The origin of the settings that are filled in."""
_INSTANCES: Final = "heterogeneous_rollout.instances"


def fill_starting_split(document: Document, num_gpus: int = 0) -> None:
    """Set `train_gpus` and the replicas, unless both are given or `train_gpus` is 0. Raises UserError.

    num_gpus: in place of the experiment's cluster, in nodes of the same size.
    """
    train_gpus = value_at(document, "train_gpus")
    if train_gpus is not None and (not train_gpus or value_at(document, _INSTANCES) is not None):
        return
    cluster = validate(ClusterConfig, value_at(document, "cluster") or {}, document, ("cluster",))
    if num_gpus > cluster.num_gpus:
        document.replace("cluster.num_nodes", -(-num_gpus // cluster.gpus_per_node), "--gpus")
        cluster = validate(ClusterConfig, value_at(document, "cluster"), document, ("cluster",))
    errors: list[UserError] = []
    for settings in _candidates(document, cluster):
        tried = document.copy()
        apply_overrides(tried, settings, STARTING_SPLIT)
        try:
            resolve(tried, {}).experiment.require_trainer_fits()
        except UserError as error:
            errors.append(error)
        else:
            apply_overrides(document, settings, STARTING_SPLIT)
            return
    raise errors[0]


def _candidates(document: Document, cluster: ClusterConfig) -> Iterator[dict[str, Any]]:
    """Yield what completes the given half of a split, then about even splits, then colocation on all GPUs."""
    total, node = cluster.num_gpus, cluster.gpus_per_node
    degrees = [tp for tp in (8, 4, 2, 1) if node % tp == 0]
    degrees += [nodes * node for nodes in (2, 4, 8) if nodes <= cluster.num_nodes]
    colocate, given = value_at(document, "colocate") is True, value_at(document, "train_gpus")
    if (used := _rollout_gpus(document)) and (colocate or used < total):
        yield {"train_gpus": used if colocate else total - used}
    layout = [value_at(document, f"trainer.train_{name}_size") for name in ("tp", "pp", "cp", "dp")]
    stated = prod(size for size in layout if type(size) is int and size > 0)
    power = 1 << (total.bit_length() - 1)
    sizes = (
        given if type(given) is int else 0,
        total // 2,
        power,
        power // 2,
        3 * total // 4,
        total - node,
        stated,
    )
    for size in () if colocate else dict.fromkeys(sizes):
        for tp in (tp for tp in degrees if 0 < size <= total - tp):
            yield {"train_gpus": size, _INSTANCES: [{"tp": tp, "count": (total - size) // tp}]}
    for tp in (tp for tp in degrees if total % tp == 0):
        yield {"colocate": True, "train_gpus": total, _INSTANCES: [{"tp": tp, "count": total // tp}]}


def _rollout_gpus(document: Document) -> int:
    """The GPUs of the given replicas; 0 if there are none, and 1 if they are malformed, which validation reports."""
    try:
        return sum(
            int(each["tp"]) * int(each.get("count", 1)) for each in value_at(document, _INSTANCES) or ()
        )
    except (KeyError, TypeError, ValueError):
        return 1

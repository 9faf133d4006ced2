"""Turns `max_count` in `heterogeneous_rollout.instances` into as many replicas as fit beside the trainer."""

from typing import Any, Final, cast

from libra.config.document import Document, Tree
from libra.config.job._origins import given_size
from libra.config.schema import ClusterConfig
from libra.config.unchecked import origin_at, value_at
from libra.core.errors import UserError

_INSTANCES: Final = "heterogeneous_rollout.instances"
_KEY: Final = "max_count"


def has_max_count(document: Document) -> bool:
    """Return whether any entry leaves its count to the room that there is."""
    return any(_KEY in entry for entry in _entries(document))


def expand_max_counts(document: Document) -> None:
    """Replace each `max_count` by a `count`, in place. Earlier entries are served first. Raises UserError.

    An entry keeps at least one replica, so that a cluster which is too small is refused as it is otherwise.
    """
    entries = _entries(document)
    fixed_gpus = sum(_gpus(entry) * _size(entry, "count") for entry in entries if _KEY not in entry)
    free_gpus = _rollout_gpus(document) - fixed_gpus
    for entry in entries:
        if _KEY not in entry:
            continue
        most = _checked(entry, document)
        count = max(1, min(most, free_gpus // _gpus(entry)))
        free_gpus -= count * _gpus(entry)
        del entry[_KEY]
        entry["count"] = count


def _entries(document: Document) -> list[Tree]:
    """Validation reports whatever else stands in the list."""
    listed = value_at(document, _INSTANCES)
    entries = cast(list[Any], listed) if isinstance(listed, list) else []
    return [cast(Tree, entry) for entry in entries if isinstance(entry, dict)]


def _rollout_gpus(document: Document) -> int:
    default = ClusterConfig()
    num_nodes = given_size(document, "cluster.num_nodes", default.num_nodes)
    gpus_per_node = given_size(document, "cluster.gpus_per_node", default.gpus_per_node)
    is_shared = value_at(document, "colocate") is True
    return num_nodes * gpus_per_node - (0 if is_shared else given_size(document, "train_gpus"))


def _checked(entry: Tree, document: Document) -> int:
    most, place = entry[_KEY], origin_at(document, _INSTANCES)
    if type(most) is not int or most < 1:
        raise UserError(
            f"max_count must be a whole number of at least 1, not {most!r}", place=place, key=_INSTANCES
        )
    if "count" in entry:
        raise UserError(
            "an entry has both count and max_count; give one of them", place=place, key=_INSTANCES
        )
    return most


def _gpus(entry: Tree) -> int:
    return _size(entry, "tp") * _size(entry, "dp")


def _size(entry: Tree, key: str) -> int:
    value = entry.get(key)
    return value if type(value) is int and value > 0 else 1

"""Names the layouts of engines, and writes them as `heterogeneous_rollout.instances`.

Outside that key, an engine is known by its number of GPUs, which is called `tp` whatever its layout. A job has one
layout for each such size, and `attention_dp` holds the pairs of size and data-parallel ranks that are not plain TP.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import groupby
from typing import Any, TypeAlias

AttentionDp: TypeAlias = tuple[tuple[int, int], ...]


def layout_name(num_gpus: int, dp: int = 1) -> str:
    """Return `TP 8`, or `TP 2 x DP 4`."""
    return f"TP {num_gpus}" if dp == 1 else f"TP {num_gpus // dp} x DP {dp}"


def counted_layouts(sizes: Iterable[int], attention_dp: AttentionDp) -> list[str]:
    """Return `2 x TP 4` and the like, for each size of these replicas."""
    ranks = dict(attention_dp)
    return [f"{count} x {layout_name(size, ranks.get(size, 1))}" for size, count in Counter(sizes).items()]


def instances_of(sizes: Iterable[int], attention_dp: AttentionDp = ()) -> list[dict[str, int]]:
    """Return the entries of `instances` for replicas of these sizes, in their order."""
    entries: list[dict[str, int]] = []
    for size, same in groupby(sizes):
        dp = dict(attention_dp).get(size, 1)
        layout = {"tp": size} if dp == 1 else {"tp": size // dp, "dp": dp}
        entries.append(layout | {"count": len(list(same))})
    return entries


def gpus_of(instance: Mapping[str, Any]) -> int:
    """Return the GPUs of one replica of an entry of `instances`."""
    return int(instance["tp"]) * int(instance.get("dp", 1))


def name_of(instance: Mapping[str, Any]) -> str:
    """Return the layout of an entry of `instances`."""
    return layout_name(gpus_of(instance), instance.get("dp", 1))

"""Helpers that format rollout engines' parallel layouts and `heterogeneous_rollout.instances` entries.

In those entries, an engine has `tp` x `dp` GPUs. Everywhere else, `tp` means the engine's total GPU count,
which identifies its layout because a job has only one layout per count. `attention_dp` lists (GPU count, DP
size) pairs for the layouts with data-parallel attention.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import groupby
from typing import Any, TypeAlias

AttentionDp: TypeAlias = tuple[tuple[int, int], ...]


def layout_name(num_gpus: int, dp: int = 1) -> str:
    """Format an engine's parallel layout, such as `TP 8` or `TP 2 x DP 4`."""
    return f"TP {num_gpus}" if dp == 1 else f"TP {num_gpus // dp} x DP {dp}"


def counted_layouts(sizes: Iterable[int], attention_dp: AttentionDp) -> list[str]:
    """Return a label such as `2 x TP 4` for each distinct replica size (in GPUs)."""
    ranks = dict(attention_dp)
    return [f"{count} x {layout_name(size, ranks.get(size, 1))}" for size, count in Counter(sizes).items()]


def instances_of(sizes: Iterable[int], attention_dp: AttentionDp = ()) -> list[dict[str, int]]:
    """Convert replica sizes (in GPUs) to `heterogeneous_rollout.instances` entries, in order."""
    entries: list[dict[str, int]] = []
    for size, same in groupby(sizes):
        dp = dict(attention_dp).get(size, 1)
        layout = {"tp": size} if dp == 1 else {"tp": size // dp, "dp": dp}
        entries.append(layout | {"count": len(list(same))})
    return entries


def gpus_of(instance: Mapping[str, Any]) -> int:
    """Return the number of GPUs per replica in a `heterogeneous_rollout.instances` entry."""
    return int(instance["tp"]) * int(instance.get("dp", 1))


def name_of(instance: Mapping[str, Any]) -> str:
    """Format the layout of a `heterogeneous_rollout.instances` entry, such as `TP 8`."""
    return layout_name(gpus_of(instance), instance.get("dp", 1))

"""Handling of traces with several data sources: prompt id collisions and differing group sizes."""

from collections.abc import Sequence

import numpy as np

from libra.workloads.shaping.repairs import usual_size
from libra.workloads.table import Ints

_MAX_LISTED_SOURCES = 6


def numbered(keys: Sequence[object]) -> Ints:
    """Encode keys as integers, numbered from 0 in order of first appearance."""
    index: dict[object, int] = {}
    return np.array([index.setdefault(key, len(index)) for key in keys], dtype=np.int64)


def prompts_by_source(prompt_id: Ints, sources: Sequence[str], notes: list[str]) -> Ints:
    """Return new prompt ids that are unique across data sources.

    Args:
        notes: Extended with a note if any id occurs in several sources.
    """
    own = numbered(list(zip(prompt_id.tolist(), sources, strict=True)))
    first_rows = np.unique(own, return_index=True)[1]
    if num_shared := int(np.count_nonzero(np.bincount(prompt_id[first_rows]) > 1)):
        notes.append(f"{num_shared} prompt ids occur in several sources, and are a prompt of its own in each")
    return own


def group_size_warnings(group_ids: Ints, sources: Sequence[str], n_samples: int) -> list[str]:
    """Return a warning if the data sources differ in their typical group size.

    The warning shows how regrouping to `n_samples` changes each source's fraction of the rollouts.

    Args:
        group_ids, sources: Each recorded trajectory's group and data source.
    """
    _, first_rows, sizes = np.unique(group_ids, return_index=True, return_counts=True)
    of_group = np.array(sources, dtype=object)[first_rows]
    names: list[str] = list(dict.fromkeys(of_group.tolist()))
    own = {name: sizes[of_group == name] for name in names}
    usual = {name: usual_size(np.sort(each)) for name, each in own.items()}
    if len(set(usual.values())) < 2:
        return []
    played = {name: int((each + -each % n_samples).sum()) for name, each in own.items()}
    before = {name: int(each.sum()) / len(group_ids) for name, each in own.items()}
    after = {name: count / sum(played.values()) for name, count in played.items()}
    names.sort(key=lambda name: -abs(after[name] - before[name]))
    shares = ", ".join(
        f"{name or 'unnamed'} (groups of {usual[name]}) from {before[name]:.0%} to {after[name]:.0%}"
        for name in names[:_MAX_LISTED_SOURCES]
    )
    return [
        f"the sources differ in their group sizes, and all are played in groups of n_samples={n_samples}, which "
        f"takes their shares of the rollouts: {shares}; to keep the shares, let n_samples divide every size"
    ]

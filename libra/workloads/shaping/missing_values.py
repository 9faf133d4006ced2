"""Fills a column that lacks some of its values with draws from the others.

The draws do not depend on the job's seed, so a filled table is the same for every run.
"""

import numpy as np
import numpy.typing as npt

from libra.core.findings import Finding
from libra.core.streams import stream
from libra.workloads.table import Floats, Ints


def drawn_like(kinds: Ints, sample: Floats, sample_kinds: Ints, name: str) -> Floats:
    """Draw a value for each of `kinds` from the sample's values of that kind, or from all if it has none.

    Args:
        name: The name of the random stream.
    """
    order = np.argsort(sample_kinds, kind="stable")
    first, end = (np.searchsorted(sample_kinds[order], kinds, side) for side in ("left", "right"))
    is_alone = first == end
    rng = stream(0, f"workload.missing.{name}")
    return sample[order[rng.integers(np.where(is_alone, 0, first), np.where(is_alone, len(order), end))]]


def filled_from_others(
    values: Floats, is_wanted: npt.NDArray[np.bool_], kinds: Ints, what: str, column: str
) -> tuple[Floats, list[Finding]]:
    """Replace each wanted NaN by a draw from the other wanted values, and return a warning if there was one.

    A column that lacks all its wanted values is returned as it is.

    Args:
        kinds: A number for each row, such as its tool. A value is drawn from rows of the same kind if possible.
        what: What the wanted rows are, in the plural.
    """
    is_known, is_missing = is_wanted & ~np.isnan(values), is_wanted & np.isnan(values)
    if not (is_known.any() and is_missing.any()):
        return values, []
    filled = values.copy()
    filled[is_missing] = drawn_like(kinds[is_missing], values[is_known], kinds[is_known], column)
    text = (
        f"{is_missing.sum():,} of {is_wanted.sum():,} {what} have no {column}, so it is drawn from the others"
    )
    return filled, [Finding.warning("drawn_values", text, "add the values to the table")]

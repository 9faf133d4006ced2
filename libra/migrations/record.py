"""Supplies what a run record of an earlier release lacks in its summary, its manifest and its report."""

import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from math import inf, isnan, nan
from pathlib import Path
from typing import Any, Final

from libra.core.errors import UserError

_COST_SOURCES: Final = {"analytic:": "analytic", "(measured)": "measured", "(transferred)": "transferred"}
_REPORT_MARK: Final = b"ul.verdicts {"
"""A CSS snippet in every report page."""
_FIRST_FIGURES: Final = (
    *("gantt", "utilisation", "pools", "throughput", "regret", "learning"),
    *("latency_cdf", "latency_cdf_1", "latency_cdf_2", "latency_cdf_3"),
)


def with_missing_metrics(
    stored: dict[str, float], names: Collection[str], from_tables: Callable[[], Mapping[str, float]]
) -> dict[str, float]:
    """Return a summary with every metric in `names`, and with its stored values unchanged.

    A metric that was added since is computed by `from_tables`, or is nan if the tables cannot be read.
    """
    if all(name in stored for name in names):
        return stored
    computed: Mapping[str, float] = {}
    with suppress(UserError):
        computed = from_tables()
    return {name: computed.get(name, nan) for name in names} | stored


def with_estimates(metrics: Mapping[str, float], num_trained: float, n_samples: int) -> Mapping[str, float]:
    """Estimate the trained samples' mean length and prompt counts, if a record without tables lacks them.

    The estimates assume full batches, with `n_samples` samples per prompt.
    """
    if not isnan(metrics["num_trained"]) or not num_trained:
        return metrics
    return {
        **metrics,
        "num_trained": num_trained,
        "trained_length_mean": metrics["trained_output_tokens"] / num_trained,
        "num_trained_prompts": num_trained / n_samples,
        "num_discarded_prompts": metrics["num_dropped"] / n_samples,
    }


def cost_methods_of(manifest: Mapping[str, Any]) -> Mapping[str, str]:
    """Return a manifest's `cost_methods`, which release 0.1 stored only inside `calibration_id`."""
    if (stored := manifest.get("cost_methods")) is not None:
        return stored
    parts = re.split(r"(?:^|; )tp (\d+): ", str(manifest.get("calibration_id", "")))[1:]
    return {
        tp: next((method for mark, method in _COST_SOURCES.items() if mark in source), "table")
        for tp, source in zip(parts[::2], parts[1::2], strict=True)
    }


def unindexed_report(directory: Path) -> list[str]:
    """Return the file names of a report of release 0.1, which wrote no index, or [] if there is no report."""
    page = directory / "report.html"
    if not page.is_file() or _REPORT_MARK not in page.read_bytes():
        return []
    return [page.name, "timeline.json", *(f"figures/{name}.png" for name in _FIRST_FIGURES)]


def unmodified_files(files: Collection[Path], index: Path) -> list[Path]:
    """Return the files of a report that did not change after its index, which had no hashes up to release 0.7.

    Without an index, that is all of them.
    """
    written_ns = index.stat().st_mtime_ns if index.is_file() else inf
    return [path for path in files if path.stat().st_mtime_ns <= written_ns]

"""Runs a single simulation for `sim.run` and the `run` command, without importing the slow-loading sweep code."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from libra.config.inputs import named_files, refuse_to_delete
from libra.core.ids import EndReason
from libra.job.resolved import Resolved
from libra.record.directory import record_files
from libra.record.host import HostClock
from sim.runner.simulation import simulate
from sim.sweeps.removable import check_removable

_MAX_COUNTERFACTUAL_RUNS: Final = 4
"""The maximum number of reruns that measure the gain from reallocating GPUs during a run.

Each rerun takes as long as the run itself.
"""


def simulate_into(
    directory: Path, resolved: Resolved, *, fresh: bool, **options: Any
) -> tuple[EndReason, Mapping[str, float], list[str]]:
    """Simulate one job and write its record to `directory`. May raise UserError or PolicyError.

    Args:
        fresh: Whether to replace an existing run.
        options: Passed to `simulate`.

    Returns:
        The end reason, the metrics, and any problems that kept the run from finishing.
    """
    if fresh:
        check_removable(directory, "manifest.json")
        if (directory / "manifest.json").exists():
            from sim.sweeps.grid import declared_files

            refuse_to_delete(
                record_files(directory), [*named_files(resolved.document), *declared_files(resolved)]
            )
    problems: list[str] = []
    reason, metrics = simulate(
        resolved,
        directory,
        overwrite=fresh,
        host=HostClock().info,
        on_problem=problems.append,
        max_twins=_MAX_COUNTERFACTUAL_RUNS,
        **options,
    )
    return reason, metrics, problems

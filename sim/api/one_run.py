"""Runs a single simulation for `sim.run` and the `run` command, without importing the slow-loading sweep code."""

from collections.abc import Mapping
from itertools import count
from pathlib import Path
from typing import Any, Final

from libra.config.inputs import named_files, refuse_to_delete
from libra.core.findings import Finding
from libra.core.ids import EndReason
from libra.core.presenting import say
from libra.job.policies.snapshots import is_from_main
from libra.job.resolved import Resolved
from libra.migrations.snapshots import has_bytecode
from libra.record.directory import POLICIES_FILE, move, read_json, record_files
from libra.record.host import HostClock
from libra.usercode.bytecode import PYTHON
from sim.runner.simulation import simulate
from sim.sweeps.removable import check_removable, is_ours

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
    is_replaced = fresh
    if fresh:
        check_removable(directory, "manifest.json")
        if (directory / "manifest.json").exists():
            from sim.sweeps.grid import declared_files

            refuse_to_delete(
                record_files(directory), [*named_files(resolved.document), *declared_files(resolved)]
            )
    else:
        is_replaced = _archive_if_bytecode(directory, resolved)
    problems: list[str] = []
    reason, metrics = simulate(
        resolved,
        directory,
        overwrite=is_replaced,
        host=HostClock().info,
        on_problem=problems.append,
        max_twins=_MAX_COUNTERFACTUAL_RUNS,
        **options,
    )
    return reason, metrics, problems


def _archive_if_bytecode(directory: Path, resolved: Resolved) -> bool:
    """Move a record to `earlier/` if it has this script's policies only as bytecode of another Python.

    Such a record cannot be replayed from its folder, so running its script again is not refused. Returns whether the
    record was moved.
    """
    kinds = [each.entry.kind for each in resolved.policies.values() if is_from_main(each.entry.kind)]
    if not (kinds and is_ours(directory / "manifest.json") and (directory / POLICIES_FILE).is_file()):
        return False
    python = read_json(directory / "manifest.json").get("packages", {}).get("python", "")
    stored = (directory / POLICIES_FILE).read_bytes()
    is_same_script = all(kind.encode() in stored for kind in kinds)
    if not (is_same_script and has_bytecode(stored)) or python.startswith(f"{PYTHON}."):
        return False
    archive = next(each for number in count(1) if not (each := directory / "earlier" / str(number)).exists())
    move(record_files(directory), directory, archive)
    text = f"the run in {directory} holds bytecode of Python {python}, so it goes to {archive}"
    say([Finding.note("archived", text)])
    return True

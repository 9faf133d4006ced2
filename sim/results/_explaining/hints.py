"""Simulate the settings that a bottleneck suggests, and keep the first that makes the run faster.

The experiment is taken from the run's record. A long run and its variants are compared on their beginning.
"""

import tempfile
from collections.abc import Mapping
from dataclasses import replace
from math import ceil
from pathlib import Path
from typing import Any, Final

from libra.config.document import Document, apply_overrides
from libra.config.job.trainer_spec import SYNC_MODE
from libra.config.policies.sections import own_kinds
from libra.config.resolve import hash_tree, resolve
from libra.core._asynchrony import stored_batches_ahead
from libra.core.errors import UserError
from libra.record.evidence import read_given
from libra.record.reader import Run
from sim.model.config import SimConfig
from sim.results._explaining.bottleneck import REAL_SYNC_MODE, Bottleneck
from sim.results._explaining.conditions import setting
from sim.results.labels import number
from sim.runner.endings import FINISHED
from sim.runner.provenance import provenance
from sim.runner.simulation import simulate

_LEAST_GAIN: Final = 1.02
"""The factor by which a setting must shorten the run and raise its throughput."""
_FEWEST_STEPS: Final = 8
_FEWEST_TRAJECTORIES: Final = 1000
_checked: dict[str, Bottleneck] = {}
"""By run and suggestion, since a table and a report show the same ones."""


def checked(found: Bottleneck, run: Run) -> Bottleneck:
    """Return the bottleneck with the outcome of simulating its settings.

    It is unchanged for a real run, a run with fitted costs or the user's own policies, and where the workload's files
    are gone.
    """
    is_repeatable = run.manifest.get("cost_methods") and not any(own_kinds(Document(run.config)))
    if not (found.settings and is_repeatable):
        return found
    key = hash_tree([run.manifest, str(run.directory), run.summary, str(found)])
    if key not in _checked:
        try:
            _checked[key] = _try(found, run)
        except (UserError, OSError):
            return found
    return _checked[key]


def _try(found: Bottleneck, run: Run) -> Bottleneck:
    shorter, part = _shortened(run)
    is_same = not shorter and run.manifest.get("code_hash") == provenance().code_hash
    before = run.summary if is_same else _simulated(run, shorter)[0]
    rate = "trained_tokens_per_s" if setting(run, "train_gpus") else "output_tokens_per_s"
    for settings in (found.settings, *found.alternatives):
        try:
            after, caveat = _simulated(run, {**shorter, **settings})
        except UserError:  # such as a setting for which the memory does not suffice
            continue
        if (
            before["makespan_s"] >= _LEAST_GAIN * after["makespan_s"]
            and after[rate] >= _LEAST_GAIN * before[rate]
        ):
            times = f"{number(after['makespan_s'])} s instead of {number(before['makespan_s'])} s"
            return replace(found, settings=settings, alternatives=(), simulated=times + part + caveat)
    outcome = "Libra simulated the usual remedy, and it gains nothing"
    return replace(found, settings={}, alternatives=(), simulated=outcome)


def _shortened(run: Run) -> tuple[dict[str, Any], str]:
    """Return the settings that shorten a long run, and the words for what is left of it."""
    if setting(run, "train_gpus"):
        steps = max(_FEWEST_STEPS, 3 * (ceil(stored_batches_ahead(run.config)) + 2))
        is_long = run.summary["num_train_steps"] > 2 * steps
        return ({"total_steps": steps}, f" for {steps} steps") if is_long else ({}, "")
    count = max(_FEWEST_TRAJECTORIES, 8 * setting(run, "max_concurrent_rollouts"))
    block = "workload.simulated" if setting(run, "workload.kind") == "environment" else "workload"
    kind = setting(run, f"{block}.kind")
    if run.summary["num_trajectories"] <= 2 * count or kind == "run":
        return {}, ""
    key, size = (
        ("num_prompts", -(-count // setting(run, "n_samples"))) if kind == "preset" else ("limit", count)
    )
    size = min(size, setting(run, f"{block}.{key}") or size)
    return {f"{block}.{key}": size, f"{block}.num_epochs": 1}, " for the start of the workload"


def _simulated(run: Run, settings: Mapping[str, Any]) -> tuple[Mapping[str, float], str]:
    """Return the metrics of the run's experiment with these settings, and a remark if its costs are extrapolated.

    Raises UserError if it does not finish.
    """
    from sim.runner._fitted_sizes import OUTSIDE

    folder = Path(run.host.get("workload_folder") or run.directory)
    document = Document(run.config, directory=folder, stored=True).copy()
    shared = {SYNC_MODE if key == REAL_SYNC_MODE else key: value for key, value in settings.items()}
    apply_overrides(document, shared, "the hint")
    resolved = resolve(document, {"sim": SimConfig})
    with tempfile.TemporaryDirectory(prefix="libra-") as folder:
        reason, metrics = simulate(
            resolved,
            Path(folder, "run"),
            level="summary",
            keep_stalled=False,
            evidence=read_given(run.directory),
        )
        warnings = Run.open(Path(folder, "run")).manifest.get("warnings", ())
    if reason.value not in FINISHED:
        raise UserError(f"the run ended with {reason.value}")
    is_outside = any(line.startswith(OUTSIDE) for line in warnings)
    return metrics, ", outside the sizes that the costs were fitted to" if is_outside else ""

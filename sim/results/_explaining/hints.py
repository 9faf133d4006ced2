"""Simulate the settings that a bottleneck suggests, and keep the first that makes the run faster."""

from dataclasses import replace
from typing import Final

from libra.config.document import Document
from libra.config.policies.sections import own_kinds
from libra.config.resolve import hash_tree
from libra.core.errors import UserError
from libra.record.reader import Run
from sim.results._data.conditions import setting
from sim.results._explaining.bottleneck import Bottleneck
from sim.results._explaining.variants import baseline_metrics, shortened, simulated
from sim.results.labels import number

_LEAST_GAIN: Final = 1.02
"""The factor by which a setting must shorten the run and raise its throughput."""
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
    shorter, part = shortened(run)
    before = baseline_metrics(run, shorter)
    rate = "trained_tokens_per_s" if setting(run, "train_gpus") else "output_tokens_per_s"
    for settings in (found.settings, *found.alternatives):
        try:
            after, caveat = simulated(run, {**shorter, **settings})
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

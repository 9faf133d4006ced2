"""Checks the setups of the benchmark's scenarios against a search, and stores the baseline's winner."""

import json
import tempfile
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import redirect_stdout
from io import StringIO
from statistics import geometric_mean
from typing import Any, Final

import yaml

import sim
from libra.migrations.tree import value_of
from libra.system import atomic
from sim.benchmarking import suite
from sim.benchmarking.suite import LAYOUT_KEYS, STALENESS, Scenario
from sim.benchmarking.text import THROUGHPUT

_KEPT: Final = ("concurrency", "sync", "router")
_INSTANCES: Final = "heterogeneous_rollout.instances"
_CHECKED_SEEDS: Final = (9400, 9401, 9402)


def throughput(settings: Mapping[str, Any], seeds: Iterable[int]) -> float:
    """Return the geometric mean over the seeds."""
    runs = (sim.run({}, set=settings, seed=seed, record="summary") for seed in seeds)
    return geometric_mean(run.record.summary[THROUGHPUT] for run in runs)


def check_setups(scenarios: Sequence[Scenario], jobs: int) -> int:
    """Print what a search gains over each scenario's setups, under the default policies and under the baseline's."""
    file = suite.SUITE / suite.SYNC_SETUPS
    stored = json.loads(file.read_bytes()) if file.exists() else {}
    for scenario in scenarios:
        if scenario.staleness:  # On-policy, the default policies are the baseline's.
            _searched(scenario, {}, _KEPT if scenario.is_open else (*_KEPT, "colocate"), jobs)
        stored[scenario.name] = _searched(scenario, {STALENESS: 0}, _KEPT, jobs)
        lines = [f"{json.dumps(name)}: {json.dumps(setups)}" for name, setups in sorted(stored.items())]
        atomic.write_file(file, "{\n" + ",\n".join(lines) + "\n}\n")
    return 0


def _searched(
    scenario: Scenario, method: Mapping[str, Any], kept: Sequence[str], jobs: int
) -> dict[str, Any]:
    """Print the winner's gain over the scenario's best setup, and return its layout by its name if it has any."""
    setups = [{**each, **method} for each in scenario.setups.values()]
    # Given sizes would bind the search, and without them only the largest trainer may fit.
    largest = max(setups, key=lambda each: each["train_gpus"])
    free = {key: value for key, value in largest.items() if not key.startswith("trainer.train_")}
    with tempfile.TemporaryDirectory() as folder, redirect_stdout(StringIO()):
        found = sim.search(
            {}, set=free, static=True, keep=kept, candidates=16, seeds=1, jobs=jobs, out=folder, choices=False
        )
        winner = yaml.safe_load(found.job.read_text(encoding="utf-8"))
    layout = {key: value for key in LAYOUT_KEYS if (value := value_of(winner, key)) is not None}
    layout["colocate"] = layout.get("colocate", False)
    given = max(throughput(each, _CHECKED_SEEDS) for each in setups)
    ratio = throughput(free | layout, _CHECKED_SEEDS) / given
    name = _name_of(layout)
    who = suite.BASELINE if method else suite.DEFAULTS
    print(
        f"{scenario.name}, {who}: {name} has {ratio:.3f} times the throughput of its setups; {layout}",
        flush=True,
    )
    return {f"{name}-searched" if name in scenario.setups else name: layout} if ratio > 1 else {}


def _name_of(layout: Mapping[str, Any]) -> str:
    sizes: Counter[str] = Counter()
    for each in layout[_INSTANCES]:
        sizes[f"tp{each['tp']}" + (f"dp{each['dp']}" if each.get("dp", 1) > 1 else "")] += each.get(
            "count", 1
        )
    replicas = "+".join(f"{count}x{size}" for size, count in sizes.items())
    return f"{replicas}-{'colocated' if layout['colocate'] else 'split'}"

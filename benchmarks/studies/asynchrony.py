"""What asynchrony gives a job with long-tailed answers, on the fastest on-policy setup that a search finds."""

from math import inf, isinf
from pathlib import Path
from typing import Any, Final

import sim
from benchmarks.publishing.store import ROOT, SIMULATOR, Result, hashes
from benchmarks.publishing.wording import signed, simulated_job
from libra.core.names import listed
from sim.results.data.job_differences import job_difference
from sim.searches.result import BEST_FILE

_JOB: Final = "experiments/reasoning.yaml"
_INPUTS: Final = (_JOB, "benchmarks/studies/asynchrony.py", *SIMULATOR)
_LONGER: Final = {"total_steps": 24}
"""The job's own four steps are too few for any trajectory to reach the larger staleness bounds."""
_ASYNCHRONY_HEAD: Final = (
    "Batches ahead",
    "Staleness bound",
    "Throughput over on-policy",
    "Mean age",
    "Oldest",
    "Length bias",
    "Untrained prompts",
)


def asynchrony(folder: Path, jobs: int) -> Result:
    """Sweep the two limits on asynchrony."""
    searched = sim.search(ROOT / _JOB, choices=False, jobs=jobs, out=folder / "search")
    found = sim.sweep_staleness(folder / "search" / BEST_FILE, set=_LONGER, jobs=jobs, out=folder / "limits")
    rows = {
        (row["max_batches_ahead"], row["max_head_offpolicyness"]): row
        for row in found.frame.to_dict("records")
    }
    on_policy = rows[0, 0]["trained_tokens_per_s"]
    ratios = {limits: row["trained_tokens_per_s"] / on_policy for limits, row in rows.items()}
    return Result(
        "asynchrony",
        command="python -m benchmarks.studies asynchrony",
        hardware=simulated_job(found.sweep),
        inputs=hashes(_INPUTS),
        differences=[f"The rows differ in {_varied_keys(found.sweep)}."],
        values={
            "setup": str(searched.ranking.index[0]),
            "one_ahead": f"{ratios[1, 1]:.2f}",
            "unbounded": f"{ratios[1, inf]:.2f}",
        },
        tables={
            "all": [list(_ASYNCHRONY_HEAD), *(_asynchrony_cells(row, on_policy) for row in rows.values())]
        },
    )


def _varied_keys(sweep: Any) -> str:
    base, *others = (run.record.config for run in sweep.runs({}))
    differences = [job_difference(base, each) for each in others]
    parts = [part for each in differences for part in (*each.policies, *each.settings)]
    return listed(dict.fromkeys(part.partition(" (")[0] for part in parts))


def _asynchrony_cells(row: dict[Any, Any], on_policy: float) -> list[str]:
    age = row["max_head_offpolicyness"]
    return [
        f"{row['max_batches_ahead']:g}",
        "none" if isinf(age) else f"{age:g}",
        f"{row['trained_tokens_per_s'] / on_policy:.2f}",
        f"{row['staleness_mean']:.2f}",
        f"{row['staleness_max']:g}",
        signed(row["length_bias"], 1),
        f"{100 * row['untrained']:.1f} %",
    ]

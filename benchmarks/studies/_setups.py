"""The two studies of the README's job: its fastest setup, and what asynchrony gives it."""

from math import isinf
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import sim
from benchmarks._results.store import ROOT, SIMULATOR, Result, hashes
from benchmarks._results.wording import percent, signed, simulated_job
from libra.config._findings.statement import placement_of
from libra.core._names import listed
from libra.record.reader import Run
from sim.results._data.job_differences import job_difference
from sim.search._result import TRIALS
from sim.search._tables import changes_table, choices_table
from sim.sweeps.config import CELLS

_JOB: Final = "experiments/reasoning.yaml"
_INPUTS: Final = (_JOB, "benchmarks/studies/_setups.py", *SIMULATOR)
_LEADERS: Final = 5
_ASYNCHRONY_HEAD: Final = (
    "Batches ahead",
    "Age limit",
    "Throughput over on-policy",
    "Mean age",
    "Oldest",
    "Length bias",
    "Untrained prompts",
)
_MAIN_LIMITS: Final = ((0, 0), (1, 1), (2, 2), (1, float("inf")))
"""The rows that the README shows."""


def search(folder: Path, jobs: int) -> Result:
    """Run the search of `make quickstart`."""
    found = sim.search(ROOT / _JOB, jobs=jobs, out=folder)
    given, winner = (fmean(found.confirmation[f"{each}_tokens_per_s"]) for each in ("given", "winner"))
    cells = found.confirmation["cells"].values()
    before, after = (Run.open(folder / TRIALS / CELLS / cell).config for cell in cells)
    table = [["Setup", "Round 1", "Round 2", "Round 3"]]
    for setup, rates in found.ranking["tokens_per_s"].head(_LEADERS).items():
        table.append([str(setup), *(f"{rate:,.0f}" for rate in rates), *[""] * (3 - len(rates))])
    changes, choices = (
        changes_table(found.confirmation["changes"]),
        choices_table(found.confirmation["choices"]),
    )
    num_gpus = before["cluster"]["num_nodes"] * before["cluster"]["gpus_per_node"]
    return Result(
        "search",
        command="python -m benchmarks.studies search",
        hardware=(
            f"The job is {before['model_arch_config']} on {num_gpus} {before['hardware_config']}, given as "
            f"{placement_of(before)}. It is simulated."
        ),
        inputs=hashes([*_INPUTS, "sim/search"]),
        differences=[f"The winner differs from the job as given {job_difference(before, after)}."],
        values={
            "gain": percent(winner / given - 1),
            "num_setups": str(len(found.ranking)),
            "verdict": found.confirmation["comparison"],
            "across_costs": found.confirmation["across_costs"],
        },
        tables={"leaders": table, "changes": changes, "choices": choices},
    )


def asynchrony(folder: Path, jobs: int) -> Result:
    """Sweep the two limits on asynchrony."""
    found = sim.sweep_staleness(ROOT / _JOB, jobs=jobs, out=folder)
    rows = {
        (row["max_batches_ahead"], row["max_head_offpolicyness"]): row
        for row in found.frame.to_dict("records")
    }
    on_policy = rows[0, 0]["trained_tokens_per_s"]
    main = [rows[limits] for limits in _MAIN_LIMITS]
    return Result(
        "asynchrony",
        command="python -m benchmarks.studies asynchrony",
        hardware=simulated_job(found.sweep),
        inputs=hashes([*_INPUTS, "sim/_staleness.py"]),
        differences=[f"The rows differ in {_varied_keys(found.sweep)}."],
        tables={
            name: [list(_ASYNCHRONY_HEAD), *(_asynchrony_cells(row, on_policy) for row in shown)]
            for name, shown in (("main", main), ("all", rows.values()))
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

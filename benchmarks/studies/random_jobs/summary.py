"""Sums up the planner's scores on random jobs, for the manual."""

from typing import Any, Final

from benchmarks.publishing.store import SIMULATOR, Result, hashes
from benchmarks.publishing.wording import settings_of
from benchmarks.studies.random_jobs.arms import _EVERYTHING, GOOD

_CODE: Final = [
    f"benchmarks/studies/random_jobs/{name}.py" for name in ("arms", "grid", "jobs", "simulating")
]


def summary(table: Any) -> Result:
    """Return the result for the table of the reported jobs."""
    columns = {
        "The first plan, on the steady jobs": table.loc[table["job"].str.startswith("steady"), "first"],
        "Everything on": table["everything"],
        "A wrong split, left alone": table["wrong_static"],
        "Everything on, from that split": table["wrong_everything"],
    }
    rows = [[name, f"{each.median():.2f}", f"{each.min():.2f}"] for name, each in columns.items()]
    return Result(
        "random_jobs",
        command="python -m benchmarks.studies.random_jobs",
        hardware=f"Each of the {len(table)} jobs is simulated on the GPUs that its seed draws.",
        inputs=hashes([*_CODE, *SIMULATOR]),
        differences=[f"Everything on sets {settings_of(_EVERYTHING)}."],
        values={
            "num_jobs": str(len(table)),
            "median": f"{table['everything'].median():.2f}",
            "worst": f"{table['everything'].min():.2f}",
            "wrong": f"{table['wrong_static'].median():.2f}",
            "recovered": f"{table['wrong_everything'].median():.2f}",
            "num_poor": str(int((table["everything"] < GOOD).sum())),
        },
        tables={"arms": [["Throughput over the best static layout", "Median", "Worst"], *rows]},
    )

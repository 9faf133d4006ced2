"""The default search on `coding_agent`, a small agent job."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import sim
from benchmarks.publishing.store import ROOT, SIMULATOR, Result, hashes
from benchmarks.publishing.wording import percent
from libra.job.findings.statement import placement_of
from libra.record.reader import Run
from sim.results.data.job_differences import job_difference
from sim.searches.result import TRIALS
from sim.searches.text import changes_table, choices_table, files_table
from sim.sweeps.config import CELLS

_JOB: Final = "experiments/coding_agent.yaml"


def search(folder: Path, jobs: int) -> Result:
    """Run the search, and compare each of its choices with the job as given."""
    found = sim.search(ROOT / _JOB, jobs=jobs, out=folder)
    confirmation = found.confirmation
    before, after = (
        Run.open(folder / TRIALS / CELLS / cell).config for cell in confirmation["cells"].values()
    )
    num_gpus = before["cluster"]["num_nodes"] * before["cluster"]["gpus_per_node"]
    main_change = max(confirmation["changes"], key=lambda change: change["gain_percent"])
    return Result(
        "search",
        command="python -m benchmarks.studies search",
        hardware=(
            f"The job is {before['model_arch_config']} on {num_gpus} {before['hardware_config']}, given as "
            f"{placement_of(before)}. It is simulated."
        ),
        inputs=hashes([_JOB, "benchmarks/studies/search.py", *SIMULATOR]),
        differences=[f"The winner differs from the job as given {job_difference(before, after)}."],
        values={
            **_gains({row["choice"]: row for row in confirmation["choices"]}),
            "gain": percent(
                sum(confirmation["winner_tokens_per_s"]) / sum(confirmation["given_tokens_per_s"]) - 1
            ),
            "main_change": main_change["change"],
            "main_change_gain": percent(main_change["gain_percent"] / 100),
            "num_setups": str(len(found.ranking)),
            "verdict": confirmation["gain"],
            "across_costs": confirmation["across_costs"],
        },
        tables={
            "changes": changes_table(confirmation["changes"]),
            "choices": choices_table(confirmation["choices"]),
            "files": files_table(confirmation["choices"]),
        },
    )


def _gains(choices: Mapping[str, Mapping[str, Any]]) -> dict[str, str]:
    """Return the throughput of some choices over that of the job as given, and the winner."""
    given = choices["as given"]["tokens_per_s"]
    ratios = {name: row["tokens_per_s"] / given for name, row in choices.items()}
    return {
        "winner": choices["winner"]["setup"],
        "fewer_gpus": f"{ratios['fewer GPUs']:.2f}",
        "num_fewer_gpus": str(choices["fewer GPUs"]["num_gpus"]),
        "one_ahead": f"{ratios['1 batch ahead']:.1f}",
    }

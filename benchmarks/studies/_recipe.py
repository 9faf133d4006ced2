"""The search of `make quickstart` on SkyRL's R2E-Gym recipe, and its gain if the assumed workload is wrong."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import sim
from benchmarks._results.store import ROOT, SIMULATOR, Result, hashes
from benchmarks._results.wording import span
from sim.search._tables import changes_table, choices_table

_JOB: Final = "experiments/skyrl_r2e_gym.yaml"
SEARCH_OPTIONS: Final[dict[str, Any]] = {
    "keep": ["concurrency"],
    "choices": False,
    "candidates": 8,
    "seeds": 3,
}
_WORKLOAD: Final = "workload.simulated"
_VARIANTS: Final[dict[str, dict[str, Any]]] = {
    "As assumed": {},
    "Half the output": {f"{_WORKLOAD}.length_scale": 0.5},
    "Twice the output": {f"{_WORKLOAD}.length_scale": 2},
    "Tools take three times as long": {f"{_WORKLOAD}.drift": {"tool_latency_factor": 3, "over_groups": 1}},
    "Tools print three times as much": {f"{_WORKLOAD}.drift": {"payload_factor": 3, "over_groups": 1}},
    "The preset `r2e_gym`": {f"{_WORKLOAD}.preset": "r2e_gym"},
    "16 steps instead of 6": {"total_steps": 16, f"{_WORKLOAD}.num_prompts": 2048},
}


def _throughput(job: Path, settings: Mapping[str, Any]) -> float:
    return sim.run(job, set=settings, record="summary").summary.to_dict()["trained_tokens_per_s"]


def recipe(folder: Path, jobs: int) -> Result:
    """Search the recipe, and then simulate it and its winner on one seed of each other workload."""
    found = sim.search(ROOT / _JOB, jobs=jobs, out=folder, **SEARCH_OPTIONS)
    confirmation = found.confirmation
    given, winner = confirmation["choices"][:2]
    rates = {
        name: (_throughput(ROOT / _JOB, settings), _throughput(found.job, settings))
        for name, settings in _VARIANTS.items()
    }
    rows = [[name, f"{old:,.0f}", f"{new:,.0f}", f"{new / old:.2f}"] for name, (old, new) in rates.items()]
    return Result(
        "recipe",
        command="python -m benchmarks.studies recipe",
        hardware="The job is Qwen3-32B on 40 H100. It is simulated, with Libra's own trainer in both setups.",
        inputs=hashes([_JOB, "benchmarks/studies/_recipe.py", *SIMULATOR]),
        differences=[f"The winner is {found.winner}."],
        values={
            "ratio": f"{winner['tokens_per_s'] / given['tokens_per_s']:.1f}",
            "stressed": span(new / old for old, new in rates.values()),
            "age_before": f"{given['staleness_mean']:.1f}",
            "age_after": f"{winner['staleness_mean']:.1f}",
            "winner": found.winner,
            "verdict": confirmation["gain"],
        },
        tables={
            "result": choices_table(confirmation["choices"]),
            "changes": changes_table(confirmation["changes"]),
            "stress": [["Workload", "Recipe, tokens/s", "Winner, tokens/s", "Ratio"], *rows],
        },
    )

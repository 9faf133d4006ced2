"""Sums up the comparison with the best static split, for the manual."""

from typing import Any, Final

import pandas as pd

from benchmarks.publishing.store import ROOT, SIMULATOR, Result, Table, hashes
from benchmarks.publishing.wording import settings_of, span, with_interval
from benchmarks.studies.mechanisms import setups
from benchmarks.studies.mechanisms.measuring import FORESIGHT, PIPELINES, SEEDS, WRONG_GUESS
from benchmarks.studies.mechanisms.picture import ratios

_SHIPPED: Final = [job for job in setups.JOBS if job != setups.GROWING]
_ANY_SPLIT: Final = {"train_gpus": "as in the best split"}


def summary(table: pd.DataFrame) -> Result:
    """Return the result for a table of throughputs."""
    found: Any = ratios(table).set_index(["job", "setup"])
    ratio = found["ratio"]
    jobs = [str(path.relative_to(ROOT)) for path in setups.JOBS.values()]
    code = [f"benchmarks/studies/mechanisms/{name}.py" for name in ("measuring", "setups")]
    return Result(
        "static_split",
        command="python -m benchmarks.studies.mechanisms",
        hardware=f"Each job is simulated on the GPUs that its file names, for 100 steps on {len(SEEDS)} seeds.",
        inputs=hashes([*jobs, *code, "sim/searches", *SIMULATOR]),
        differences=_differences(),
        values={
            "together": span(ratio[job, setups.ALL] for job in _SHIPPED),
            "from_wrong_guess": span(ratio[job, setups.ALL_FROM_GUESS] for job in _SHIPPED),
            "cmlfq": span(ratio[job, "C-MLFQ"] for job in _SHIPPED),
            "guess": f"{ratio[WRONG_GUESS, 'The guess']:.2f}",
            "guess_with_swap": f"{ratio[WRONG_GUESS, 'Swap']:.2f}",
            "growing": f"{ratio[setups.GROWING, setups.ALL]:.2f}",
            "foresight": f"{ratio[setups.GROWING, FORESIGHT]:.2f}",
            "pipelines": f"{ratio[PIPELINES, 'One shared pool']:.2f}",
        },
        tables={"jobs": _table(found, list(setups.JOBS)), "wrong_guess": _table(found, [WRONG_GUESS])},
    )


def _differences() -> list[str]:
    rows = setups.from_best_split(setups.SEARCH_R1, _ANY_SPLIT)
    baseline = rows.pop(setups.BASELINE)
    lines: list[str] = []
    for name, settings in rows.items():
        own = {key: value for key, value in settings.items() if baseline.get(key) != value}
        lines.append(f"{name} sets {settings_of(own)}.")
    return lines


def _table(found: Any, jobs: list[str]) -> Table:
    names = dict.fromkeys(setup for job, setup in found.index if job in jobs)
    return [["Setup", *jobs], *([name, *(_cell(found, job, name) for job in jobs)] for name in names)]


def _cell(found: Any, job: str, setup: str) -> str:
    return with_interval(*found.loc[job, setup]) if (job, setup) in found.index else ""

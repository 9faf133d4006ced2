"""Scores the engine model on published measurements: `python -m benchmarks.engines FOLDER`.

The folder has `engines.csv` and `dp_attention_decode.csv`, whose columns benchmarks/published/README.md names.
No constant is fitted to the first. The one that is fitted to the second is fitted again without each series.
"""

import argparse
import logging
import sys
from pathlib import Path
from typing import Any, Final

import pandas as pd

from benchmarks.engines import closed_loop, decode_steps
from benchmarks.publishing.store import SIMULATOR, Result, Table, hashes, publish
from libra.core.errors import UserError
from libra.job.findings.margins import error_of

_MOST_MEDIAN: Final = {"dense": 7, "moe": 10, "dp": 10}
_KINDS: Final = {
    "dense": "Dense models, a request's latency",
    "moe": "MoE models with TP, a request's latency",
    "dp": "MoE models with data-parallel attention, a decode step",
}
_MOST_OF_A_MODEL: Final = 20
_MOST_DP_80TH: Final = 20


def _rows(path: Path) -> list[Any]:
    try:
        return list(pd.read_csv(path).itertuples())
    except (OSError, ValueError) as error:
        sys.exit(f"{path}: cannot be read ({type(error).__name__}); give the folder of the measurements")


def _scored(row: Any, kind: str, ratio: float, bar: float) -> dict[str, Any]:
    error = 100 * (ratio - 1)
    named = {"id": row.id, "kind": kind, "model": row.model, "gpu": row.gpu, "precision": row.precision}
    return named | {"error": error, "size": abs(error), "inside": 100.0 * (abs(error) <= bar), "bar": bar}


def _closed_loops(folder: Path, refused: list[str]) -> list[dict[str, Any]]:
    scored = []
    for row in _rows(folder / "engines.csv"):
        try:
            latency_ms, bar = closed_loop.simulated(row)
        except UserError as error:
            refused.append(f"{row.id}: {error}")
            continue
        scored.append(_scored(row, row.kind, latency_ms / closed_loop.measured_ms(row), bar))
    return scored


def _decode_steps(folder: Path, refused: list[str]) -> list[dict[str, Any]]:
    rows = []
    for row in _rows(folder / "dp_attention_decode.csv"):
        try:
            rows.append((row, decode_steps.experiment_of(row)))
        except UserError as error:
            refused.append(f"{row.id}: {error}")
    without = {
        series: decode_steps.fitted_exchange_s([each for each in rows if each[0].series != series])
        for series in {row.series for row, _ in rows}
    }
    low, high, whole = min(without.values()), max(without.values()), decode_steps.fitted_exchange_s(rows)
    print(f"exchange_layer_s: {1e6 * whole:.0f} µs, and {1e6 * low:.0f} to {1e6 * high:.0f} without a series")
    return [
        _scored(row, "dp", decode_steps.ratio(row, job, without[row.series]), error_of(job)["engine_percent"])
        for row, job in rows
    ]


def _summary(scored: Any, by: list[str]) -> Any:
    return scored.groupby(by).agg(
        rows=("size", "count"),
        bias=("error", "median"),
        median=("size", "median"),
        p80=("size", lambda sizes: sizes.quantile(0.8)),
        stated_bar=("bar", "max"),
        inside_bar=("inside", "mean"),
    )


def _misses(scored: Any) -> list[str]:
    kinds, models = _summary(scored, ["kind"]), _summary(scored[scored.kind != "dp"], ["model"])
    limits = [(f"the median of {kind}", kinds["median"][kind], most) for kind, most in _MOST_MEDIAN.items()]
    limits += [(f"the median of {model}", each, _MOST_OF_A_MODEL) for model, each in models["median"].items()]
    limits.append(("the 80th percentile of dp", kinds["p80"]["dp"], _MOST_DP_80TH))
    return [f"{name} is {found:.1f} %, above {most}" for name, found, most in limits if found > most]


def _table(summary: Any, title: str, names: dict[str, str]) -> Table:
    table = [[title, "Rows", "Bias, %", "Median error, %", "80th percentile, %"]]
    for name, row in summary.iterrows():
        errors = [f"{row['bias']:+z.0f}", f"{row['median']:.1f}", f"{row['p80']:.0f}"]
        table.append([names.get(name, str(name)), f"{row['rows']:.0f}", *errors])
    return table


def _result(scored: Any) -> Result:
    kinds, models = _summary(scored, ["kind"]), _summary(scored[scored.kind != "dp"], ["model"])
    return Result(
        "engines",
        command="python -m benchmarks.engines FOLDER",
        hardware=f"The {len(scored)} measurements are others', on {', '.join(sorted(set(scored.gpu)))}.",
        inputs=hashes(["benchmarks/engines", *SIMULATOR]),
        values={kind: f"{median:.0f} %" for kind, median in kinds["median"].items()},
        tables={"kinds": _table(kinds, "Engines", _KINDS), "models": _table(models, "Model", {})},
    )


def main() -> int:
    """Print the errors in per cent: by model, by the classes that have an error bar, and by kind. A refusal fails."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.engines", description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--csv", type=Path, help="write each row's error")
    parser.add_argument("--publish", action="store_true", help="also replace the study's result file")
    args = parser.parse_args()
    logging.getLogger("libra").setLevel(logging.ERROR)
    refused: list[str] = []
    scored = pd.DataFrame([*_decode_steps(args.folder, refused), *_closed_loops(args.folder, refused)])
    if args.csv:
        scored.to_csv(args.csv, index=False)
    for by in (["kind", "model"], ["kind", "gpu", "precision"], ["kind", "gpu"], ["kind"]):
        print(_summary(scored, by).round(1).to_string(), end="\n\n")
    print(
        *(f"refused: {line}" for line in refused), *(f"missed: {line}" for line in _misses(scored)), sep="\n"
    )
    if args.publish and not refused:
        publish(_result(scored))
    return int(bool(refused))


if __name__ == "__main__":
    sys.exit(main())

"""Simulate a table of published measurements, and print each row's error (simulated / measured - 1).

    python -m benchmarks.published TABLE.csv --json OUT

The columns say what the table measures: whole RL steps (`step_s`), a serving engine (`load`), a trainer
(`sequence_tokens`), a weight sync (`min_s`) or a speed-up of rollouts (`technique`).
README.md here lists their columns, and benchmarks/data/rollout_ratios.csv is a table of the last kind.
"""

import argparse
import json
import logging
import re
import statistics
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.published import ratios, serving, stages, steps
from benchmarks.published.rows import Prediction, Row, read_rows
from libra.core.errors import UserError, refused_by_file_system
from libra.system.atomic import write_file

_Predictor = Callable[[Row, Path], Prediction]
_KINDS: Final[dict[str, tuple[_Predictor, Sequence[str]]]] = {
    "step_s": (steps.predict, steps.ASSUMPTIONS),
    "load": (serving.predict, serving.ASSUMPTIONS),
    "sequence_tokens": (stages.predict_training, stages.TRAINING_ASSUMPTIONS),
    "min_s": (stages.predict_sync, stages.SYNC_ASSUMPTIONS),
    "technique": (ratios.predict, ratios.ASSUMPTIONS),
}


def _result(row: Row, predict: _Predictor) -> dict[str, Any]:
    result: dict[str, Any] = {"id": row.text("id", row.place), "error_percent": None}
    with tempfile.TemporaryDirectory() as folder:
        try:
            found = predict(row, Path(folder))
            quantity = next(iter(found.simulated))
            if quantity not in found.errors_percent:
                raise UserError(f"the source gives no {quantity}")
        except UserError as error:
            return result | {"reason": str(error).replace(f"{folder}/", "")}
    return result | {
        "error_percent": found.errors_percent[quantity],
        "quantity": quantity,
        "errors_percent": found.errors_percent,
        "simulated": {key: float(value) for key, value in found.simulated.items()},
        "measured": {key: value for key, value in found.measured.items() if value},
        "assumed": row.assumed,
        **_error_bar(found, quantity),
        **found.details,
    }


def _error_bar(found: Prediction, quantity: str) -> dict[str, Any]:
    """The measured values that the simulation's stated error allows, and whether the row's is among them."""
    if not (error := found.details.get("cost_error")):
        return {}
    value, share = float(found.simulated[quantity]), error["percent"] / 100
    low, high = value / (1 + share), value / (1 - share)
    return {"low": low, "high": high, "inside": low <= found.measured[quantity] <= high}


def _line(result: dict[str, Any]) -> str:
    if result["error_percent"] is None:
        return f"{result['id']}: not simulated: {result['reason']}"
    errors = [
        f"{key} {result['simulated'][key]:.4g} ({error:+.1f} %)"
        for key, error in result["errors_percent"].items()
    ]
    assumed = " ".join(f"{key}={value}" for key, value in result["assumed"].items())
    return f"{result['id']}: {', '.join(errors)}" + (f"; assumed: {assumed}" if assumed else "")


def _run(table: Path, pattern: str, out: Path | None) -> None:
    columns, rows = read_rows(table)
    if (kind := next((column for column in _KINDS if column in columns), None)) is None:
        raise UserError(f"{table}: has none of the columns {', '.join(_KINDS)}; add the one that it measures")
    if out is not None and (out.is_dir() or not out.parent.is_dir() or out.resolve() == table.resolve()):
        raise UserError(f"--json {out}: cannot be written; give a new file in an existing folder")
    if not (rows := [row for row in rows if re.search(pattern, row.text("id", ""))]):
        raise UserError(f"{table}: no row's id matches {pattern!r}; add rows, or change --ids")
    predict, assumptions = _KINDS[kind]
    print("Assumptions:", *(f"- {line}" for line in assumptions), "", sep="\n")
    results = []
    for row in rows:
        results.append(_result(row, predict))
        print(_line(results[-1]), flush=True)
    errors = [result["error_percent"] for result in results if result["error_percent"] is not None]
    print(f"\n{len(errors)} of {len(results)} rows simulated", end="; " if errors else "\n")
    if errors:
        median, absolute = statistics.median(errors), statistics.median(map(abs, errors))
        print(f"median error {median:+.1f} %, median absolute error {absolute:.1f} %")
    if kind == "technique" and errors:
        pairs = [
            (each["simulated"]["ratio"], each["measured"]["ratio"]) for each in results if "simulated" in each
        ]
        right = sum((simulated - 1) * (measured - 1) > 0 for simulated, measured in pairs)
        losses = [simulated < 1 for simulated, measured in pairs if measured < 1]
        print(
            f"{right} are right about gain or loss, and {sum(losses)} of the {len(losses)} losses are predicted"
        )
    if inside := [result["inside"] for result in results if "inside" in result]:
        print(f"{sum(inside)} of {len(inside)} measurements lie within the simulation's error bar")
    if out is not None:
        content = {"schema_version": 1, "assumptions": list(assumptions), "rows": results}
        write_file(out, json.dumps(content, indent=1) + "\n")


def main(arguments: Sequence[str] | None = None) -> int:
    """Command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.published",
        description=__doc__,
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument("table", type=Path)
    parser.add_argument(
        "--json", type=Path, metavar="OUT", help="write the rows' errors and assumptions here"
    )
    parser.add_argument("--ids", default="", metavar="REGEX", help="simulate only the rows whose id matches")
    args = parser.parse_args(arguments)
    try:
        _run(args.table, args.ids, args.json)
    except re.error as error:
        problem = f"--ids {args.ids!r}: {error}; give a regular expression"
    except OSError as error:
        problem = refused_by_file_system(error)
    except UserError as error:
        problem = str(error)
    else:
        return 0
    print(f"benchmarks.published: {problem}", file=sys.stderr)
    return 2


if __name__ == "__main__":
    logging.getLogger("libra").setLevel(logging.ERROR)
    sys.exit(main())

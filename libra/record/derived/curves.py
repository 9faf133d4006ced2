"""Reads the learning curves of a real run: `steps.jsonl` and `eval.jsonl`, one JSON object per weight version."""

import contextlib
import json
from pathlib import Path
from typing import Any, Final

STEPS_FILE: Final = "steps.jsonl"
EVAL_FILE: Final = "eval.jsonl"


def read_curve(path: Path) -> list[dict[str, Any]]:
    """Read the rows of a learning curve's JSONL file, or return [] if it is missing.

    Lines without a valid `version` and `reward_mean` are skipped, such as the partial line that a killed run
    may leave.
    """
    rows: list[dict[str, Any]] = []
    for line in path.read_bytes().splitlines() if path.is_file() else ():
        with contextlib.suppress(ValueError, TypeError, KeyError):
            row = json.loads(line)
            if isinstance(row["version"], int) and isinstance(row["reward_mean"], int | float):
                rows.append(row)
    return rows

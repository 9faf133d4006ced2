"""A row of a table of published measurements, and the prediction made for it."""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import numpy as np
import pandas as pd

from libra.core.errors import UserError
from libra.system.tables.reader import read_table

_PROFILES: Final = {
    "nemo": "nemo_rl",
    "verl": "verl",
    "slime": "slime",
    "vime": "slime",
    "miles": "slime",
    "areal 0.3": "areal_0.3",
}


class Row:
    """The cells of a row that are not blank. It records every value that had to be assumed."""

    def __init__(self, cells: Mapping[str, str], place: str = "") -> None:
        self._cells = {key: value for key, value in cells.items() if value}
        self.place = place
        self.assumed: dict[str, Any] = {}

    def __contains__(self, key: str) -> bool:
        return key in self._cells

    def text(self, key: str, default: str | None = None) -> str:
        """Return a cell. Raises UserError if it is blank and has no default."""
        if key not in self._cells and default is None:
            raise UserError(f"the source gives no {key}")
        return self._cells.get(key, default or "")

    def number(self, key: str, default: float | None = None) -> float:
        """Return a cell as a number of 0 or more. Raises UserError."""
        text = self.text(key, None if default is None else str(default))
        try:
            value = float(text)
        except ValueError:
            value = math.nan
        if not 0 <= value < 1e15:
            raise UserError(f"{self.place}: {key} is {text!r}; give a number of 0 or more")
        return value

    def count(self, key: str) -> int:
        """Return a cell as a whole number of 1 or more. Raises UserError."""
        if (value := round(self.number(key))) < 1:
            raise UserError(f"{self.place}: {key} is {self.text(key)}; give 1 or more")
        return value

    def assume[T: (int, float, str)](self, key: str, value: T) -> T:
        """Return a cell as the type of `value`, which fills it if it is blank."""
        if key not in self._cells:
            self._cells[key] = str(value)
            self.assumed[key] = value
        return type(value)(self.text(key) if isinstance(value, str) else self.number(key))

    @property
    def profile(self) -> str:
        """The cost profile of the row's framework."""
        framework = self.text("framework", "").lower()
        if version := re.fullmatch(r"nemo.* v?(\d+)\.(\d+)[.\d]*", framework):
            return "nemo_rl_0.8" if (int(version[1]), int(version[2])) >= (0, 8) else "nemo_rl"
        if re.fullmatch(r"verl v?0\.[56][.\d]*", framework):
            return "verl_0.6"
        return next((profile for name, profile in _PROFILES.items() if framework.startswith(name)), "generic")


@dataclass(frozen=True)
class Prediction:
    """Simulated and measured values by quantity. The first quantity is the one that the row is judged by."""

    simulated: dict[str, float]
    measured: dict[str, float]
    details: dict[str, Any] = field(default_factory=dict)

    @property
    def errors_percent(self) -> dict[str, float]:
        """Simulated / measured - 1, for each quantity that was measured."""
        return {
            key: round(100 * (value / self.measured[key] - 1), 2)
            for key, value in self.simulated.items()
            if self.measured.get(key)
        }


def read_rows(path: Path) -> tuple[set[str], list[Row]]:
    """Return the columns and rows of a table. Raises UserError."""
    table = read_table(path, ("id", "model", "gpu"))
    names = [name.lower() for name in table.columns]
    if "id" not in names:
        raise UserError(f"{table.header_place}: no column id; add one that names each row")
    cells = zip(*table.columns.values(), strict=True)
    return set(names), [
        Row(dict(zip(names, row, strict=True)), f"{path}, {table.unit} {line}")
        for row, line in zip(cells, table.lines, strict=True)
    ]


def turn_table(folder: Path, prompt_tokens: int, outputs: np.ndarray, group_size: int) -> dict[str, Any]:
    """Write single-turn trajectories with these output lengths, and return the `workload` section."""
    ids, path = np.arange(len(outputs)), folder / "turns.csv"
    columns = {"trajectory_id": ids, "turn": 0, "prompt_tokens": prompt_tokens, "output_tokens": outputs}
    pd.DataFrame(columns | {"prompt_id": ids // group_size}).to_csv(path, index=False)
    return {"kind": "turns", "path": str(path)}


def summary(errors_percent: Any) -> str:
    """Format the median of some errors, the median of their sizes, and the 80th percentile of those."""
    sizes = np.abs(errors_percent)
    return f"{np.median(errors_percent):+6.1f} {np.median(sizes):5.1f} {np.percentile(sizes, 80):5.1f}"

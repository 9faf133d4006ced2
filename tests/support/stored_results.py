"""Uses a stored result in every documented way."""

import inspect
import json
import re
from math import isnan
from pathlib import Path

import matplotlib.pyplot as plt
import pandas as pd

from libra.record.summary.definitions import METRICS

_API = Path(__file__).resolve().parents[2] / "docs/reference/api.md"
_CHANGING = ("cancel", "wait")


def documented_members(heading: str) -> list[str]:
    """The members that the API page lists under a class."""
    section = _API.read_text().split(f"\n### `{heading}`\n")[1].split("\n### ")[0]
    return re.findall(r"^#### `(\w+)`", section, re.MULTILINE)


def use_members(result, heading: str, *, draws: bool, skips=(), **arguments) -> None:
    """Read each property, and call each method that needs no arguments or has them in `arguments`."""
    assert "nan" not in str(result).split()
    for name in documented_members(heading):
        if name in (*_CHANGING, *skips) or (not draws and name.startswith(("plot", "report"))):
            continue
        member = getattr(result, name)
        if inspect.ismethod(member):
            needed = [
                each
                for each in inspect.signature(member).parameters.values()
                if each.default is each.empty and each.kind is each.POSITIONAL_OR_KEYWORD
            ]
            if name in arguments or not needed:
                member(*arguments.get(name, ()))
                plt.close("all")


def check_stored_values(record) -> None:
    """A record has every metric and each of its stored values, in its summary, its tables and its manifest."""
    folder = record.directory
    assert set(record.summary) >= set(METRICS)
    for name, value in json.loads((folder / "summary.json").read_text()).items():
        assert isnan(record.summary[name]) if value is None else record.summary[name] == value, name
    assert record.manifest == json.loads((folder / "manifest.json").read_text())
    for file in folder.glob("*.parquet"):
        stored, opened = pd.read_parquet(file), getattr(record, file.stem)
        assert len(opened) == len(stored)
        if file.stem not in ("events", "actions"):
            pd.testing.assert_frame_equal(
                opened[stored.columns], stored, check_dtype=False, check_categorical=False
            )

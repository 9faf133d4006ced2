"""Reads and writes `tests/costs.tsv`, which gives the tier and the cost of each test that is not cheap."""

from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[3]
COSTS = ROOT / "tests/costs.tsv"
HEADER = "# Written by `make test-costs`: the tier or slice, the CPU seconds, and the test."
SLICES = tuple("12345678")
UNTRIED = "untried"
"""The tier of a test that has not passed a recording yet, and that CI leaves out until it has."""


class Row(NamedTuple):
    tier: str
    """`quick`, `always`, one of `SLICES`, or `UNTRIED`."""
    cost_s: float


def name_of(nodeid):
    """Return a test's name in the table. Some ids have a path in the checkout, or a whole file."""
    return nodeid.replace(f"{ROOT}/", "")[:240].rstrip()


def file_of(test):
    return test.partition("::")[0]


def read_costs(path=COSTS):
    rows = [line.split("\t") for line in path.read_text("utf-8").splitlines() if not line.startswith("#")]
    return {test: Row(tier, float(cost_s)) for tier, cost_s, test in rows}


def write_costs(rows, path=COSTS):
    lines = [f"{row.tier}\t{row.cost_s:.2f}\t{test}" for test, row in sorted(rows.items())]
    path.write_text("\n".join([HEADER, *lines, ""]), "utf-8")


def seconds_by_file(rows):
    totals = {}
    for test, row in rows.items():
        totals[file_of(test)] = totals.get(file_of(test), 0.0) + row.cost_s
    return totals

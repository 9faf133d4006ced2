"""Writes the report of a run or sweep.

A report consists of `report.html`, `figures/` (PNG and SVG), `tables/` (CSV) and `timeline.json`.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from sim.results.report.build import write_report

__all__ = ["write_report"]


def __getattr__(name: str) -> Any:
    """Import `write_report` when it is first used, because it loads matplotlib."""
    if name == "write_report":
        return import_module(f"{__name__}.build").write_report
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

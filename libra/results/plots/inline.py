# pyright: standard
"""Displays a Jupyter cell's charts when the cell ends, as pyplot's inline backend does.

The charts are not registered with pyplot, so `plt.show()` ignores them. Charts that the cell has already
displayed or exported are skipped.
"""

import sys
from importlib import import_module
from typing import Any

_pending: list[object] = []


def show_after_cell(chart: object) -> None:
    """Queue a chart for display when the current Jupyter cell ends. Do nothing outside Jupyter."""
    shell: Any = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    if not hasattr(shell, "kernel") or chart in _pending:
        return
    if _show_pending not in shell.events.callbacks["post_execute"]:
        shell.events.register("post_execute", _show_pending)
    _pending.append(chart)


def withdraw(chart: object) -> None:
    """Remove a chart from the queue of charts to display when the cell ends."""
    if chart in _pending:
        _pending.remove(chart)


def show(png: bytes) -> None:
    """Display a PNG image in the notebook immediately."""
    display = import_module("IPython.display")
    display.display(display.Image(png))


def _show_pending() -> None:
    while _pending:
        import_module("IPython.display").display(_pending.pop(0))

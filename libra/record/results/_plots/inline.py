# pyright: standard
"""Shows the charts that a Jupyter cell has drawn when the cell ends, as pyplot's inline backend does.

Charts are not pyplot's, so `plt.show()` does not know them. One that the cell has displayed or exported is left out.
"""

import sys
from importlib import import_module
from typing import Any

_pending: list[object] = []


def show_after_cell(chart: object) -> None:
    """Queue the chart. Outside a Jupyter kernel this does nothing."""
    shell: Any = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    if not hasattr(shell, "kernel") or chart in _pending:
        return
    if _show_pending not in shell.events.callbacks["post_execute"]:
        shell.events.register("post_execute", _show_pending)
    _pending.append(chart)


def withdraw(chart: object) -> None:
    """Take the chart out of the queue."""
    if chart in _pending:
        _pending.remove(chart)


def show(png: bytes) -> None:
    """Display a picture now."""
    display = import_module("IPython.display")
    display.display(display.Image(png))


def _show_pending() -> None:
    while _pending:
        import_module("IPython.display").display(_pending.pop(0))

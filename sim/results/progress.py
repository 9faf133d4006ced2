"""Progress bars for long calls, shown in terminals and notebooks but never in logs."""

import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any, Final

_DELAY_S: Final = 1.0
_RUN_BAR: Final = "simulated {n:,.0f} s [{elapsed}]"


def is_watched() -> bool:
    """Return whether stderr is a terminal or a notebook cell."""
    return sys.stderr.isatty() or type(sys.stderr).__module__.startswith("ipykernel.")


def progress_bar(unit: str, **options: Any) -> Any:
    """Return a tqdm bar that appears after one second and is erased when done.

    Its `write` method prints even if the bar is hidden.
    """
    from libra.system.progress_bar import Bar

    shown: dict[str, Any] = {
        "disable": not is_watched(),
        "delay": _DELAY_S,
        "leave": False,
        "mininterval": 0.25,
    }
    return Bar(unit=unit, smoothing=0.1, file=sys.stderr, **(shown | options))


@contextmanager
def simulated_time() -> Generator[Callable[[float], None] | None]:
    """Yield a callback that displays a run's simulated time, or None if stderr is not interactive."""
    if not is_watched():
        yield None
        return
    with progress_bar(" sim-s", bar_format=_RUN_BAR) as bar:
        yield lambda now_s: bar.update(now_s - bar.n)

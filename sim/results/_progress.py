"""Shows the progress of long calls on a terminal or in a notebook, and never in a log."""

import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any, Final

_DELAY_S: Final = 1.0
_RUN_BAR: Final = "simulated {n:,.0f} s [{elapsed}]"


def is_watched() -> bool:
    """Whether standard error is a terminal or a notebook's cell."""
    return sys.stderr.isatty() or type(sys.stderr).__module__.startswith("ipykernel.")


def progress_bar(unit: str, **options: Any) -> Any:
    """Return a tqdm bar that appears after a second, and is erased at its end. Its `write` always prints."""
    from libra.system._progress_bar import Bar

    shown: dict[str, Any] = {
        "disable": not is_watched(),
        "delay": _DELAY_S,
        "leave": False,
        "mininterval": 0.25,
    }
    return Bar(unit=unit, smoothing=0.1, file=sys.stderr, **(shown | options))


@contextmanager
def simulated_time() -> Generator[Callable[[float], None] | None]:
    """Yield what shows the simulated time of one run, or None if nobody watches."""
    if not is_watched():
        yield None
        return
    with progress_bar(" sim-s", bar_format=_RUN_BAR) as bar:
        yield lambda now_s: bar.update(now_s - bar.n)

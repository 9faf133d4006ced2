"""Counts the function calls of a piece of work. Load changes the count only if the work waits for I/O."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType


class Calls:
    """num: functions called so far, Python's and C's."""

    num = 0


@contextmanager
def counted() -> Iterator[Calls]:
    """Count what this thread calls inside the block."""
    calls = Calls()

    def on_call(frame: FrameType, event: str, arg: object) -> None:
        if event in ("call", "c_call"):
            calls.num += 1

    sys.setprofile(on_call)
    try:
        yield calls
    finally:
        sys.setprofile(None)


def count_calls(call: Callable[[], object]) -> int:
    """Functions that `call()` calls."""
    with counted() as calls:
        call()
    return calls.num

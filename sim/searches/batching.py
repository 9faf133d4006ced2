"""Runs independent parts of a search in lockstep, so that their simulations are batched together.

Each part is ordinary blocking code in its own thread. Only one thread runs at a time, in a fixed order, so no
locks are needed and the result is deterministic. Every batch runs in the thread of the outermost `together`
call.
"""

import threading
from collections.abc import Callable, Sequence
from contextvars import ContextVar, copy_context
from typing import Any, Final, NamedTuple, overload


class _Request(NamedTuple):
    run: Callable[[Sequence[Any]], None]
    items: Sequence[Any]


class _Cancelled(BaseException):
    """Raised in a paused thread to unwind it after another thread or a simulation batch has failed."""


class _Part:
    """A function that runs in its own thread and pauses whenever it needs a batch of simulations."""

    def __init__(self, call: Callable[[], Any]) -> None:
        self.requests: Sequence[_Request] = ()
        self.result: Any = None
        self.is_done = self._is_cancelled = False
        self._error: BaseException | None = None
        self._resumed, self._paused = threading.Semaphore(0), threading.Semaphore(0)
        self._thread = threading.Thread(target=copy_context().run, args=(self._main, call), daemon=True)
        self._thread.start()

    def advance(self) -> None:
        """Resume the thread until its function pauses or returns, and re-raise any exception."""
        self._resumed.release()
        self._paused.acquire()
        if self._error is not None:
            raise self._error

    def pause(self, requests: Sequence[_Request]) -> None:
        """Block the function's thread until `requests` have been run in a batch."""
        self.requests = requests
        self._paused.release()
        self._wait()

    def close(self) -> None:
        """Cancel the function if it is unfinished, and join its thread."""
        self._is_cancelled = True
        self._resumed.release()
        self._thread.join()

    def _wait(self) -> None:
        self._resumed.acquire()
        if self._is_cancelled:
            raise _Cancelled

    def _main(self, call: Callable[[], Any]) -> None:
        _CURRENT.set(self)
        try:
            self._wait()
            self.result = call()
        except BaseException as error:  # `advance` raises it in the caller's thread.
            self._error = error
        self.is_done = True
        self._paused.release()


_CURRENT: Final[ContextVar[_Part | None]] = ContextVar("part", default=None)


def in_next_batch[FirstT](run: Callable[[Sequence[FirstT]], None], items: Sequence[FirstT]) -> None:
    """Call `run(items)`, merging the items of concurrent callers into one batch.

    Only functions that `together` runs, and that pass the same `run`, share a batch.
    """
    _submit([_Request(run, items)])


def _submit(requests: Sequence[_Request]) -> None:
    if (part := _CURRENT.get()) is not None:
        part.pause(requests)
        return
    for run in dict.fromkeys(each.run for each in requests):
        run([item for each in requests if each.run == run for item in each.items])


@overload
def together[FirstT, SecondT](
    first: Callable[[], FirstT], second: Callable[[], SecondT], /
) -> tuple[FirstT, SecondT]: ...
@overload
def together[FirstT, SecondT, ThirdT](
    first: Callable[[], FirstT], second: Callable[[], SecondT], third: Callable[[], ThirdT], /
) -> tuple[FirstT, SecondT, ThirdT]: ...
@overload
def together[FirstT](*calls: Callable[[], FirstT]) -> tuple[FirstT, ...]: ...
def together(*calls: Callable[[], Any]) -> tuple[Any, ...]:
    """Run independent functions so that their simulations share batches, and return their results.

    The functions may themselves call `together`. The first error in a function or batch cancels the other
    functions and is re-raised.
    """
    parts: list[_Part] = []
    try:
        parts.extend(map(_Part, calls))
        waiting = parts
        while waiting:
            for part in waiting:
                part.advance()
            if waiting := [part for part in waiting if not part.is_done]:
                _submit([request for part in waiting for request in part.requests])
    finally:
        for part in parts:
            part.close()
    return tuple(part.result for part in parts)

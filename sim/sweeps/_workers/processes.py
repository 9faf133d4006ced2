"""Worker processes of a sweep, and how they and their parent end.

- Ctrl-C is the parent's: it reaches every process of the terminal, so workers and the process that forks them are
  deaf to it. While the workers start, the parent only notes it: a worker that lost its parent half-way through its
  start would print a traceback over the one line that the user is owed.
- A parent that is interrupted, or fails, ends its workers and waits for them. One that is killed cannot; its workers
  notice and end by themselves.
"""

import os
import signal
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, nullcontext
from multiprocessing import (
    forkserver,
    get_context,
    get_start_method,
    parent_process,
    resource_tracker,
    set_start_method,
)
from multiprocessing.connection import wait
from types import ModuleType
from typing import Any, cast

from libra.system._usercode.shadowing import is_shadowed

_START_TIMEOUT_S = 120.0
_MANAGER_TIMEOUT_S = 5.0


@contextmanager
def worker_pool(
    num_workers: int, preload: str, *, import_main: bool = False
) -> Iterator[ProcessPoolExecutor]:
    """A pool whose workers are up, each having imported the module `preload` once for all.

    import_main: workers run the parent's script again, as is usual, so that needs an `if __name__` guard.
    """
    context = get_context("forkserver")
    context.set_forkserver_preload([] if is_shadowed() else [preload])  # It would search the current folder.
    with _start_method_kept(), _main_hidden():
        _start_fork_server()
    with _start_method_kept(), nullcontext() if import_main else _main_hidden(), _interrupts_noted():
        barrier = context.Barrier(num_workers)
        pool = ProcessPoolExecutor(
            num_workers, mp_context=context, initializer=_start_worker, initargs=(barrier,)
        )
        for started in [pool.submit(os.getpid) for _ in range(num_workers)]:
            started.result()
    try:
        yield pool
    except BaseException:
        # No public way to either before Python 3.14.
        workers = list((pool._processes or {}).values())
        manager: Any = pool._executor_manager_thread
        pool.shutdown(wait=False, cancel_futures=True)
        for process in workers:
            process.terminate()
        for process in workers:
            process.join()
        if manager is not None:  # at exit it would be woken by a pipe that it may just be closing
            manager.join(_MANAGER_TIMEOUT_S)
        raise
    pool.shutdown()


@contextmanager
def _start_method_kept() -> Iterator[None]:
    """Starting a process in any context fixes the default one, which the program may not have chosen yet."""
    chosen = get_start_method(allow_none=True)
    try:
        yield
    finally:
        set_start_method(chosen, force=True)


@contextmanager
def _main_hidden() -> Iterator[None]:
    """Processes that start meanwhile do not import the parent's script."""
    main, sys.modules["__main__"] = sys.modules["__main__"], ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


def _start_fork_server() -> None:
    """Its imports take seconds, for which Ctrl-C does not wait: it has no workers yet."""
    try:
        with _interrupts_noted():
            forkserver.ensure_running()
        first = get_context("forkserver").Process()
        first.start()  # returns when the imports are done
        first.join()
    except KeyboardInterrupt:
        if pid := cast(Any, forkserver)._forkserver._forkserver_pid:
            os.kill(pid, signal.SIGKILL)
        raise


@contextmanager
def _interrupts_noted() -> Iterator[None]:
    """Hold Ctrl-C back, here and in the processes started meanwhile; raise KeyboardInterrupt at the end."""
    if threading.current_thread() is not threading.main_thread():
        yield  # signals are the main thread's
        return
    resource_tracker.ensure_running()  # its own start would lift the mask below
    noted: list[int] = []
    before: Any = signal.signal(signal.SIGINT, lambda number, _: noted.append(number))
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})  # what a started process inherits
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        signal.signal(signal.SIGINT, before)
    if noted:
        raise KeyboardInterrupt


def _start_worker(all_started: Any) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    parent = parent_process()
    if parent is not None:
        threading.Thread(target=_end_with, args=(parent.sentinel,), daemon=True).start()
    all_started.wait(_START_TIMEOUT_S)


def _end_with(sentinel: int) -> None:
    """A parent that was killed cannot end its workers; they would wait for it, and hold its cells, for ever."""
    wait([sentinel])
    os._exit(1)

"""A pool of local sweep workers that shuts down cleanly on Ctrl-C or failure.

- Only the parent handles Ctrl-C. The signal reaches every process in the terminal, so the workers and the
  fork server ignore it. The parent defers it while workers start, because a worker orphaned during startup
  would print a traceback over the one-line message for the user.
- If the parent is interrupted or fails, it terminates its workers and waits for them. If it is killed, the
  workers notice and exit by themselves.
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

from libra.record.host import cpu_count
from libra.usercode.shadowing import is_shadowed

_START_TIMEOUT_S = 120.0
_MANAGER_TIMEOUT_S = 5.0
_VARIABLES = os.environ  # noqa: TID251 - it is only passed on


def usable_cores() -> int:
    """Return the default worker count: one per core, or 1 if called from a child process or a non-main thread."""
    is_alone = parent_process() is None and threading.current_thread() is threading.main_thread()
    return cpu_count() if is_alone else 1


def has_fork_server() -> bool:
    """Return whether the fork server has been started, so that workers start without imports."""
    return _fork_server_pid() is not None


def _fork_server_pid() -> int | None:
    return cast(Any, forkserver)._forkserver._forkserver_pid


@contextmanager
def worker_pool(
    num_workers: int, preload: str, *, import_main: bool = False
) -> Iterator[ProcessPoolExecutor]:
    """Yield a process pool whose workers are already running, forked after a single import of `preload`.

    Args:
        import_main: Let workers re-import the parent's script as usual, which requires an `if __name__`
            guard.
    """
    context = get_context("forkserver")
    # If the current directory shadows Libra's packages, preloading would import from there.
    context.set_forkserver_preload([] if is_shadowed() else [preload])
    with _start_method_kept(), _main_hidden():
        _start_fork_server()
    with _start_method_kept(), nullcontext() if import_main else _main_hidden(), _interrupts_deferred():
        barrier = context.Barrier(num_workers)
        pool = ProcessPoolExecutor(
            num_workers, mp_context=context, initializer=_start_worker, initargs=(barrier, dict(_VARIABLES))
        )
        for started in [pool.submit(os.getpid) for _ in range(num_workers)]:
            started.result()
    try:
        yield pool
    except BaseException:
        # `terminate_workers` waits for neither the workers nor the thread that manages them.
        workers = list((pool._processes or {}).values())
        manager: Any = pool._executor_manager_thread
        pool.shutdown(wait=False, cancel_futures=True)
        for process in workers:
            process.terminate()
        for process in workers:
            process.join()
        # Otherwise the exit handler would wake the thread through a pipe that it may be closing.
        if manager is not None:
            manager.join(_MANAGER_TIMEOUT_S)
        raise
    pool.shutdown()


@contextmanager
def _start_method_kept() -> Iterator[None]:
    """Restore multiprocessing's default start method after the block.

    Starting a process in any context locks in the default, which the program may not have chosen yet.
    """
    chosen = get_start_method(allow_none=True)
    try:
        yield
    finally:
        set_start_method(chosen, force=True)


@contextmanager
def _main_hidden() -> Iterator[None]:
    """Hide `__main__`, so that processes started within the block do not import the parent's script."""
    main, sys.modules["__main__"] = sys.modules["__main__"], ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


def _start_fork_server() -> None:
    """Start the fork server and wait for its imports, which take seconds.

    Ctrl-C kills it immediately, since it has no workers yet.
    """
    try:
        with _interrupts_deferred():
            forkserver.ensure_running()
        first = get_context("forkserver").Process()
        first.start()  # This returns once the imports are done.
        first.join()
    except KeyboardInterrupt:
        if pid := _fork_server_pid():
            os.kill(pid, signal.SIGKILL)
        raise


@contextmanager
def _interrupts_deferred() -> Iterator[None]:
    """Defer Ctrl-C until the block ends, then raise `KeyboardInterrupt` if one arrived.

    Processes started within the block inherit the blocked signal.
    """
    if threading.current_thread() is not threading.main_thread():
        yield  # Only the main thread can handle signals.
        return
    resource_tracker.ensure_running()  # Starting it later would unblock SIGINT.
    noted: list[int] = []
    before: Any = signal.signal(signal.SIGINT, lambda number, _: noted.append(number))
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})  # Child processes inherit the mask.
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        signal.signal(signal.SIGINT, before)
    if noted:
        raise KeyboardInterrupt


def _start_worker(all_started: Any, variables: dict[str, str]) -> None:
    # The fork server has the variables of the time when it started.
    _VARIABLES.clear()
    _VARIABLES.update(variables)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    parent = parent_process()
    if parent is not None:
        threading.Thread(target=_exit_with_parent, args=(parent.sentinel,), daemon=True).start()
    all_started.wait(_START_TIMEOUT_S)


def _exit_with_parent(sentinel: int) -> None:
    """Exit this worker when its parent process dies.

    A killed parent cannot terminate its workers, which would wait forever and keep their simulations locked.
    """
    wait([sentinel])
    os._exit(1)

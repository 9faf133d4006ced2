"""Gives the code of users and models two defaults of Python 3.12, which verl has, on every Python.

From 3.14 on, `multiprocessing` does not fork, so it cannot start a decorated or local function, and
`asyncio.get_event_loop()` raises outside a coroutine. A grader that counts an error as a wrong answer would then
change its rewards in silence.

Both modules are slow to import, so each is changed only when something imports it. This file uses only the standard
library, so that a worker of any Python from 3.11 on can run it by path, and a sandbox from its text.
"""

import os
import sys

TYPE_CHECKING = False  # Importing `typing` would slow down every sandboxed program.
if TYPE_CHECKING:
    from asyncio import AbstractEventLoop
    from collections.abc import Callable, Sequence
    from importlib.machinery import ModuleSpec
    from typing import Any

_loops: "dict[int, AbstractEventLoop]" = {}
"""The main thread's event loop, by process id. A fork keeps its parent's, since closing that would disturb it."""


def apply() -> None:
    """Apply the defaults to this process and its forks. Code may still choose another start method or loop."""
    if _ChangeOnImport in sys.meta_path:
        return
    sys.meta_path.insert(0, _ChangeOnImport)
    for name, change in _CHANGES.items():
        if name in sys.modules:
            change(sys.modules[name])


def held_loop() -> "AbstractEventLoop | None":
    """Return the open event loop that code on the main thread has asked for, and may have kept."""
    loop = _loops.get(os.getpid())
    return None if loop is None or loop.is_closed() else loop


def main_loop() -> "AbstractEventLoop":
    """Make the held event loop, or else a new one, the current loop and return it. Call this on the main thread."""
    import asyncio

    loop = _loops[os.getpid()] = held_loop() or asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    return loop


def adopt_loop(loop: "AbstractEventLoop") -> None:
    """Let a fork go on using an idle event loop of its parent, to which imported code may refer.

    The loop gets its own selector and wake-up socket, because forks that share those take each other's events.
    """
    loop.__init__()
    _loops[os.getpid()] = loop
    main_loop()


def let_sigterm_end_forks(is_libras: "Callable[[Any], bool]") -> None:
    """Make `terminate()` end a fork of this process, as if Libra had installed no handler for SIGTERM.

    The signal is blocked until the fork has dropped the handler. In that moment it would be lost, or reach the
    parent's event loop.
    """
    import signal
    import threading

    before = threading.local()

    def block() -> None:
        before.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def restore() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, before.mask)

    def drop_handler() -> None:
        if is_libras(signal.getsignal(signal.SIGTERM)):
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        restore()

    os.register_at_fork(before=block, after_in_parent=restore, after_in_child=drop_handler)


def _fork_by_default(context: "Any") -> None:
    """Change the default itself, because `set_start_method` would make a later call of it raise."""
    if sys.platform == "linux":
        context._default_context._default_context = context._concrete_contexts["fork"]


def _create_loops_on_demand(asyncio: "Any") -> None:
    """Wrap the default policy's method, which `gather` and `Future` call too, or else the function itself."""
    names = ("_BaseDefaultEventLoopPolicy", "BaseDefaultEventLoopPolicy")
    policies = [vars(asyncio.events)[name] for name in names if name in vars(asyncio.events)]
    for owner in policies or (asyncio, asyncio.events):
        owner.get_event_loop = _on_demand(owner.get_event_loop)


def _on_demand(original: "Callable[..., AbstractEventLoop]") -> "Callable[..., AbstractEventLoop]":
    import threading

    def get_event_loop(*policy: "Any") -> "AbstractEventLoop":
        if threading.current_thread() is not threading.main_thread():
            return original(*policy)
        try:
            loop = original(*policy)
        except RuntimeError:
            return main_loop()
        if loop.is_closed():
            return main_loop()
        _loops[os.getpid()] = held_loop() or loop
        return loop

    return get_event_loop


_CHANGES = {"multiprocessing.context": _fork_by_default, "asyncio": _create_loops_on_demand}


class _ChangeOnImport:
    """An import finder that changes each module of `_CHANGES` once it has been run."""

    @staticmethod
    def find_spec(name: str, path: "Sequence[str] | None", target: "Any" = None) -> "ModuleSpec | None":
        others = [each for each in sys.meta_path if name in _CHANGES and each is not _ChangeOnImport]
        spec = next(filter(None, (each.find_spec(name, path, target) for each in others)), None)
        if spec is None:
            return None
        loader: Any = spec.loader
        run = loader.exec_module

        def exec_module(module: "Any") -> None:
            run(module)
            if module.__spec__ is spec:  # The modules of a zip file share a loader.
                _CHANGES[name](module)

        loader.exec_module = exec_module
        return spec

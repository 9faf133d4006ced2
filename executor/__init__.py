"""Runs an experiment on real vLLM engines and a Megatron trainer. Start reading at `executor.runtime.attempt`.

`executor.run` and `executor.train` start a run from Python, and `executor.reopen` returns one. They are loaded when
first used, so that importing the package stays cheap.
"""

import sys
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Any

import libra as libra  # installs the finder for old import paths
from libra.system._moved import moved_attribute

if TYPE_CHECKING:
    from executor._calls.train import run as run
    from executor._calls.train import train as train
    from executor._calls.trained_run import TrainedRun as TrainedRun
    from executor._calls.trained_run import reopen as reopen

__all__ = ["TrainedRun", "reopen", "run", "train"]


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # A type checker would accept any name.

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            return moved_attribute(__name__, name)
        module = "train" if name in ("run", "train") else "trained_run"
        return getattr(import_module(f"executor._calls.{module}"), name)


class _Package(ModuleType):
    """`executor.run` was released as a module. Importing that must not replace the function, which has its names."""

    def __setattr__(self, name: str, value: Any) -> None:
        if not (name == "run" and isinstance(value, ModuleType)):
            super().__setattr__(name, value)


sys.modules[__name__].__class__ = _Package

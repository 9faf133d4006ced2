"""The executor, which runs an experiment on real vLLM engines and a Megatron or FSDP trainer.

`executor.run` and `executor.train` start a run from Python, and `executor.reopen` opens an existing one. They
are imported lazily, to keep importing the package fast. Start reading the code at `executor.runtime.attempt`.
"""

import sys
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Any

import libra as libra  # Installs the import hook for old module paths.
from libra.system._moved import moved_attribute

if TYPE_CHECKING:
    from executor._calls.train import run as run
    from executor._calls.train import train as train
    from executor._calls.trained_run import TrainedRun as TrainedRun
    from executor._calls.trained_run import reopen as reopen

__all__ = ["TrainedRun", "reopen", "run", "train"]


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # Otherwise a type checker would accept any attribute.

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            return moved_attribute(__name__, name)
        module = "train" if name in ("run", "train") else "trained_run"
        return getattr(import_module(f"executor._calls.{module}"), name)


class _Package(ModuleType):
    """A module type that stops `import executor.run` from overwriting the `run` function.

    In earlier releases `executor.run` was a module. To keep old code working, the function also exposes that
    module's attributes.
    """

    def __setattr__(self, name: str, value: Any) -> None:
        if not (name == "run" and isinstance(value, ModuleType)):
            super().__setattr__(name, value)


sys.modules[__name__].__class__ = _Package

"""The `python -m sim search` command, which simulates configurations to find the fastest one.

See docs/reference/sweeps.md.
"""

import inspect
import sys
from importlib import import_module
from types import ModuleType
from typing import Any


class _CallablePackage(ModuleType):
    # Users call `sim.search` like `sim.run`, and importing this package would hide a function of that name.

    @property
    def __call__(self) -> Any:
        return import_module("sim.api").search

    __wrapped__ = __call__  # For `inspect.signature`.

    def __reduce__(self) -> tuple[Any, ...]:
        return import_module, (self.__name__,)

    @property
    def __doc__(self) -> str:  # pyright: ignore[reportIncompatibleVariableOverride]
        summary, _, rest = str(inspect.getdoc(self.__call__)).partition("\n\n")
        parameters = inspect.signature(self.__call__).parameters.values()
        call = inspect.Signature([each.replace(annotation=each.empty) for each in parameters])
        return f"{summary}\n\nsearch{call}\n\n{rest}"


sys.modules[__name__].__class__ = _CallablePackage

"""Reads the signatures of users' functions.

This module uses only the standard library, because the fork server that starts users' agents runs it by path.
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any, Final

_OPTIONS: Final[dict[str, Any]] = {}
if sys.version_info >= (3, 14):
    from annotationlib import Format

    _OPTIONS["annotation_format"] = Format.STRING


def plain_signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a function's signature without its annotations, none of which is evaluated.

    From Python 3.14 on, a valid annotation may name something that is imported only for type checking.

    Raises:
        TypeError: If `function` is not callable.
        ValueError: If it has no signature, like some built-ins.
    """
    found = inspect.signature(function, follow_wrapped=follow_wrapped, **_OPTIONS)
    parameters = [each.replace(annotation=each.empty) for each in found.parameters.values()]
    return found.replace(parameters=parameters, return_annotation=found.empty)

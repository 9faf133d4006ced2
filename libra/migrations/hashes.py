"""Keeps the hashes of the user's code comparable with those that runs have stored.

A hash includes a label for each of Libra's classes that the code uses. `labels.yaml` freezes the module paths that
earlier releases used as labels. Any other class is labelled with its top-level package. So no hash changes when a
module moves, and the file never needs an edit.
"""

from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import yaml

_PREFIX: Final = "snapshot:"
"""Marks the hash of a loaded function. Releases up to 0.4 hashed functions in another way, without a prefix."""


def class_label(cls: type[Any]) -> str:
    """Return the stable label that replaces a Libra class's module path in hashes of user code."""
    package = cls.__module__.partition(".")[0]
    return _labels().get((package, cls.__qualname__), package)


def module_label(module: ModuleType) -> str:
    """Return the stable label of a Libra module in hashes of user code, normally that of the module's classes."""
    name, package = module.__name__, module.__name__.partition(".")[0]
    if (package, name) in _labels():
        return _labels()[package, name]
    classes = [each for each in vars(module).values() if isinstance(each, type) and each.__module__ == name]
    return next((label for label in map(class_label, classes) if label != package), package)


@cache
def _labels() -> dict[tuple[str, str], str]:
    """Return the labels by (package, class name). A public module without classes is listed by module name."""
    stored: dict[str, str] = yaml.safe_load(Path(__file__).with_name("labels.yaml").read_bytes())
    return {
        (label.partition(".")[0], name): label for label, names in stored.items() for name in names.split()
    }


def stored_forms(code_of: Callable[..., Any]) -> list[str]:
    """Return the code hash from `code_of`, followed by the hash that releases up to 0.5 used if it may differ.

    Those releases hashed all functions of a module that calls `eval`.
    """
    code = code_of()
    return [code.digest, code_of(isolates_eval=False).digest] if code.has_isolated_eval else [code.digest]


def joined_forms(digests: Sequence[str]) -> str:
    """Join the current and legacy hashes of a function into the single prefixed string that a run stores."""
    return " ".join(_PREFIX + each for each in digests)


def is_comparable(stored: object) -> bool:
    """Return whether a stored value is a function hash in the format used after release 0.4."""
    return str(stored).startswith(_PREFIX)


def differs(stored: object, current: object) -> bool:
    """Return whether a setting or code hash that a run stored differs from its current value.

    A function hash from a release up to 0.4 cannot be compared, and counts as unchanged.
    """
    if not is_comparable(current):
        return stored != current
    return is_comparable(stored) and str(stored).split()[0] not in str(current).split()

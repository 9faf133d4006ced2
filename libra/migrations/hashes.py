"""Keeps the hashes of the user's code comparable with those that runs have stored.

A hash ends in `-source` if it is the same on every Python. A hash of bytecode ends in the version, such as `-py3.14`,
and says nothing under another one. Releases up to 0.7 hashed only bytecode and wrote no ending, so theirs get one as
they are read. While a run is compared, its code has several *forms*, joined by spaces: the hash to store, and then
those that an earlier release would have stored.

A hash includes a label for each of Libra's classes that the code uses. `labels.yaml` freezes the module paths that
earlier releases used as labels. Any other class is labelled with its top-level package. So no hash changes when a
module moves, and the file never needs an edit.
"""

import ast
import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import yaml

from libra.usercode.bytecode import PYTHON

FROM_SOURCE: Final = "-source"
FROM_BYTECODE: Final = f"-py{PYTHON}"
FROM_DATA: Final = "-data"
"""Ends the form of an earlier release's hash that has no function in it, and so was the same under every Python."""
_FORM: Final = re.compile(r"([0-9a-f]{16,64})(-source|-data|-py[\d.]*)")
_BARE: Final = re.compile(r"[0-9a-f]{64}")
_PREFIX: Final = "snapshot:"
"""Marked the hash of a loaded function in releases 0.5 to 0.7. Earlier ones hashed functions in another way."""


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


def differs(stored: object, current: object) -> bool:
    """Return whether a setting or code hash that a run stored differs from its current value or forms.

    A hash of another Python's bytecode counts as unchanged, and so does a function's from a release up to 0.4.
    """
    forms = dict(_FORM.findall(current)) if isinstance(current, str) and _FORM.match(current) else {}
    if not forms or not isinstance(stored, str):
        return stored != current
    if _BARE.fullmatch(stored) or stored.partition("-")[0] in forms:
        return False
    return not other_python(stored) or FROM_DATA in forms.values() or stored.endswith(tuple(forms.values()))


def other_python(stored: object) -> str:
    """Name the Python of whose bytecode `stored` is a hash, or return "" if this Python can check the value."""
    found = _FORM.fullmatch(str(stored))
    if not found or found[2] in (FROM_SOURCE, FROM_BYTECODE):
        return ""
    return (
        f"Python {version}" if (version := found[2].removeprefix("-py")) else "an unknown version of Python"
    )


def to_store(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values with only the first form of each code hash."""
    return {
        name: value.split()[0] if isinstance(value, str) and _FORM.match(value) else value
        for name, value in values.items()
    }


def migrated_hashes(values: Mapping[str, Any], python: str) -> dict[str, Any]:
    """Give an ending to the hashes of bytecode among a run's inputs, which Python version `python` wrote."""

    def migrated(name: str, value: Any) -> Any:
        is_of_bytecode = name.startswith("the snapshot in ") or str(value).startswith(_PREFIX)
        if not is_of_bytecode or not isinstance(value, str) or _FORM.match(value):
            return value
        return f"{value.split()[0].removeprefix(_PREFIX)}-py{python}"

    return {name: migrated(name, value) for name, value in values.items()}


def migrated_hash(digest: str, python: str) -> str:
    """Give an ending to the hash of a policy or snapshot, which Python version `python` wrote, if it has none."""
    return f"{digest}-py{'.'.join(python.split('.')[:2])}" if _BARE.fullmatch(digest) else digest


def earlier_text(tree: ast.Module) -> bytes:
    """Return what releases up to 0.7 hashed of a file, given its syntax tree without docstrings."""
    return ast.unparse(tree).encode(errors="replace")


def earlier_file_hash(texts: Iterable[bytes]) -> str:
    """Return the form that releases up to 0.7 stored for the files of one name, given each `earlier_text`."""
    return _short_hash(b"".join(sorted(texts))) + FROM_SOURCE


def forms_of_job_file(functions: Sequence[str]) -> str:
    """Return the forms of the hash of a job's generated file, given the forms that it lists for each function."""
    hashes, earlier = [each.split()[0] for each in functions], ""
    for forms in map(str.split, functions):
        digest = forms[0].removeprefix(_PREFIX) if forms[0].startswith(_PREFIX) else forms[:2][-1]
        earlier += f"# {_PREFIX}{digest.partition('-')[0]}"
    of_bytecode = _short_hash(earlier.encode()) + FROM_BYTECODE
    if not all(each.endswith(FROM_SOURCE) for each in hashes):
        return of_bytecode
    return f"{_short_hash(' '.join(hashes).encode())}{FROM_SOURCE} {of_bytecode}"


def _short_hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]

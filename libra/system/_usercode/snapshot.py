"""The snapshot of users' code, which is what gets hashed, simulated, shipped to a job and compared at a resume.

Another process first imports the user's modules, so that they run as ordinary modules do. If that gives other code
or other values than were captured, it takes the snapshot's copy of them.
"""

import pickle
import pickletools
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from libra.core.errors import UserError
from libra.system._usercode.digest import all_digests, code_of, copied_modules, innermost
from libra.system._usercode.loading import load_module, source_of
from libra.system._usercode.pickling import Call, dumps, loads

SUFFIX: Final = ".pickle"
_FORM: Final = "snapshot:"
"""Begins what `identity` returns. The digests that earlier releases stored for functions hashed other bytes."""
_PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"
_captured: Final[dict[int, tuple[object, str]]] = {}
"""Each object that this process has restored from a file, with the digest of its snapshot, by its id."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Classes or functions that were captured together, so that an object which they share stays shared.

    names, digests: of each. modules, sources: the names of the user's modules that they use, and what loads these.
    by_import: a pickle that imports those modules, and `expected` the digests that it must give. by_value: one that
    holds copies of them. Either is empty if it could not be made, and `problem` says why. model: the class of a
    torch model that was copied. python: the minor version that made the pickles, or "" if that was not stored.
    """

    names: tuple[str, ...]
    digests: tuple[str, ...]
    modules: tuple[str, ...]
    sources: tuple[str, ...]
    by_import: bytes
    expected: tuple[str, ...]
    by_value: bytes
    problem: str
    model: str
    python: str = ""

    @property
    def can_travel(self) -> bool:
        """Whether another process has a way to get the objects."""
        return bool(self.by_import or self.by_value)

    def copies(self) -> list[Any]:
        """Return new copies of the objects, which share no data with the originals. Needs `by_value`."""
        self._check_python(self.by_value)
        return loads(self.by_value)[0]

    def saved(self, index: int) -> Call:
        """Return what pickles as one of the objects, restored."""
        return Call(_restored, (asdict(self), index))

    def restore(self) -> list[Any]:
        """Return the objects as they were captured. Raises UserError, and whatever a damaged pickle raises."""
        load = loads if len(self.names) == 1 else _load_once
        self._check_python(self.by_import)
        loaded = {name for name in self.modules if name in sys.modules and name not in copied_modules}
        with suppress(Exception, SystemExit):  # The files may have been edited in any way.
            for source in self.sources if self.by_import else ():
                load_module(source)
            if self.by_import and self._is_expected(objects := load(self.by_import)[0]):
                return objects
        if not self.by_value:
            raise UserError(
                f"{self.names[0]}: importing it gives other code or values than Python had loaded, and it cannot be "
                f"pickled ({self.problem}); make the change in the file and restart Python, or create that object "
                "where it is used"
            )
        self._check_python(self.by_value)
        copied_modules.update(set(self.modules) - loaded)
        objects, imported = load(self.by_value)
        sys.modules.update({name: module for name, module in imported.items() if name not in loaded})
        if (kept := sorted(loaded & imported.keys())) and not self._is_expected(objects):
            raise UserError(
                f"{self.names[0]}: imports {kept[0]} when it runs, and this process has loaded another version of "
                "that; import it at the top of the file"
            )
        return objects

    def _is_expected(self, objects: list[Any]) -> bool:
        return all(old in all_digests(new) for old, new in zip(self.expected, _digests(objects), strict=True))

    def _check_python(self, pickled: bytes) -> None:
        """Another version of Python loads a pickle's bytecode without an error, and crashes when it runs."""
        if self.python not in ("", _PYTHON) and b"marshal" in pickled:  # `dumps` stores bytecode by marshal.
            raise UserError(
                f"{self.names[0]}: was saved by Python {self.python}, and this is Python {_PYTHON}; use Python "
                f"{self.python}, or save the code in a file and name it as file.py:NAME"
            )


def capture(objects: Mapping[str, Any]) -> Snapshot:
    """Capture classes or functions by name, as they are loaded."""
    content = list(objects.values())
    codes = [code_of(each) for each in content]
    imported = {module.__name__: module for code in codes for module in code.imported}
    modules = list(
        {**{module.__name__: module for code in codes for module in code.modules}, **imported}.values()
    )
    by_import, by_value, problem, model = b"", b"", "", ""
    digests = expected = tuple(code.digest for code in codes)
    try:
        by_value, model = dumps((content, imported), codes, modules)
    except pickle.PicklingError as error:
        problem = str(error)
    with suppress(Exception):  # A pickle may also fail when it is loaded.
        if modules:
            pickled, _ = dumps((content, {}), codes, [])
            by_import, expected = pickled, _digests(loads(pickled)[0])
    names, sources = (
        tuple(module.__name__ for module in modules),
        tuple(source_of(vars(each)) for each in modules),
    )
    return Snapshot(
        tuple(objects), digests, names, sources, by_import, expected, by_value, problem, model, _PYTHON
    )


def pickled(function: Any) -> tuple[bytes, str]:
    """Return a pickle that restores a function, and the class of a torch model in it. Raises PicklingError."""
    snapshot = capture({getattr(function, "__name__", type(function).__name__): function})
    if not snapshot.can_travel:
        raise pickle.PicklingError(snapshot.problem)
    return pickle.dumps(snapshot.saved(0)), snapshot.model


def identity(function: Any) -> tuple[str, str]:
    """Return the digest of a function or class as it was captured, and the place of its definition if known."""
    digest = _captured[id(function)][1] if id(function) in _captured else code_of(function).digest
    inner = innermost(function)
    code = getattr(inner, "__code__", None) or getattr(type(inner).__call__, "__code__", None)
    forms = " ".join(_FORM + each for each in all_digests(digest))
    return forms, f"{code.co_filename}:{code.co_firstlineno}" if code else ""


def is_older(stored: object) -> bool:
    """Return whether an earlier release stored this digest of a function."""
    return not str(stored).startswith(_FORM)


def differs(stored: object, current: object) -> bool:
    """Return whether a stored value has changed. A function's digest from an earlier release cannot tell."""
    if is_older(stored) or is_older(current):
        return stored != current and is_older(current)
    return str(stored).split()[0] not in str(current).split()


def is_saved(name: str) -> bool:
    """Return whether a class is named as `FILE.pickle:Class`. A module's name has no slash."""
    file = name.rpartition(":")[0]
    return file.endswith(SUFFIX) and "/" in file


def load_saved(file: Path, then: Callable[[Any], Any] = lambda content: content) -> Any:
    """Return what a pickle holds, after `then` has read it. This runs code from the file. Raises UserError."""
    try:
        return then(pickle.loads(file.read_bytes()))
    except UserError:
        raise
    except Exception as error:  # a damaged pickle raises anything
        raise UserError(
            f"{file}: cannot be loaded ({type(error).__name__}: {error}); use the environment that wrote it, or "
            "save the class in a file and name it as file.py:Class"
        ) from error


def texts_in(file: Path) -> Iterator[str]:
    """Yield the texts in a pickle without loading it. The names of the modules that it imports are among them."""
    with suppress(OSError, ValueError), file.open("rb") as stream:
        yield from (value for _, value, _ in pickletools.genops(stream) if isinstance(value, str))


def _restored(fields: dict[str, Any], index: int) -> Any:
    """Stored jobs name this function, and give it the fields of a `Snapshot`."""
    snapshot = Snapshot(**fields)
    found = snapshot.restore()[index]
    _captured[id(found)] = found, snapshot.digests[index]
    return found


def _digests(objects: list[Any]) -> tuple[str, ...]:
    return tuple(code_of(each).digest for each in objects)


_load_once: Final = lru_cache(maxsize=8)(loads)
"""Each object of a snapshot has a file of its own, and all must come from one load."""

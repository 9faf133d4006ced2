"""Snapshots of the user's classes and functions as loaded in memory: their hashes, source text and data.

Snapshots carry user code to simulations and jobs, under any version of Python, and reveal code changes on resume.
Another process restores one by importing the user's modules, so that they behave normally. If the imported code or
values differ from the snapshot, it uses the pickled copies instead.
"""

import pickle
import pickletools
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from libra.core.errors import UserError
from libra.migrations.bytecode_hashes import earlier_hashes, has_hash
from libra.migrations.snapshots import SNAPSHOT_VERSION, check_bytecode, migrated_snapshot
from libra.usercode.classes import check_may_load
from libra.usercode.digest import code_of, copied_modules, innermost
from libra.usercode.listing import listing_of
from libra.usercode.loading import load_module, source_of
from libra.usercode.pickling import Dump, dumps, loads
from libra.usercode.portable import Call

SUFFIX: Final = ".pickle"
LISTING_SUFFIX: Final = ".py.txt"
"""The suffix of the file beside a snapshot's pickle that shows its code to a person."""
_captured: Final[dict[int, tuple[object, str]]] = {}
"""The objects that this process has restored from files, each with its hash forms at capture time, by `id`."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """User classes or functions that were pickled together, so that shared objects stay shared.

    Attributes:
        hashes: The forms of each object's code hash, as `identity` returns them.
        modules: The names of the user modules that the objects use.
        sources: The file path or name from which to load each module.
        by_import: A pickle of the objects that refers to those modules by name, or empty if unavailable.
        expected: The code hashes that the objects must have when loaded from `by_import`.
        by_value: A pickle of the objects with copies of the modules, or empty if pickling failed.
        problem: Why `by_value` could not be created.
        model: The class name of a torch model in `by_value`, or "".
        listing: The code in `by_value`, as a text for people.
    """

    names: tuple[str, ...]
    hashes: tuple[str, ...]
    modules: tuple[str, ...]
    sources: tuple[str, ...]
    by_import: bytes
    expected: tuple[str, ...]
    by_value: bytes
    problem: str
    model: str
    listing: str = field(default="", compare=False)

    @property
    def digests(self) -> tuple[str, ...]:
        """The code hash of each object."""
        return tuple(each.split()[0] for each in self.hashes)

    @property
    def can_travel(self) -> bool:
        """Whether the objects can be restored in another process."""
        return bool(self.by_import or self.by_value)

    def copies(self) -> list[Any]:
        """Return new copies of the objects that share no data with the originals. Requires `by_value`."""
        return loads(self.by_value)[0]

    def saved(self, index: int) -> Call:
        """Return a picklable placeholder that unpickles as the captured object at `index`."""
        return Call(_restored, ({**asdict(self), "listing": "", "version": SNAPSHOT_VERSION}, index))

    def files(self, name: str, content: bytes) -> dict[str, bytes]:
        """Return the files to write, by name, for a pickle `name` that holds `saved` placeholders."""
        listing = {name.removesuffix(SUFFIX) + LISTING_SUFFIX: self.listing.encode(errors="replace")}
        return {name: content} | (listing if self.listing else {})

    def restore(self) -> list[Any]:
        """Return the captured objects, importing them if their code is unchanged, else unpickling copies.

        Raises:
            UserError: If neither way works. A corrupt pickle may raise any exception.
        """
        load = loads if len(self.names) == 1 else _load_once
        loaded = {name for name in self.modules if name in sys.modules and name not in copied_modules}
        with suppress(Exception, SystemExit):  # Edited files may fail in any way.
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
        return all(has_hash(each, old) for old, each in zip(self.expected, objects, strict=True))


def capture(objects: Mapping[str, Any]) -> Snapshot:
    """Take a snapshot of the given classes or functions as they are currently loaded."""
    content = list(objects.values())
    codes = [code_of(each) for each in content]
    imported = {module.__name__: module for code in codes for module in code.imported}
    modules = list(
        {**{module.__name__: module for code in codes for module in code.modules}, **imported}.values()
    )
    by_import, by_value, problem = b"", Dump(), ""
    hashes = tuple(
        " ".join([code.digest, *earlier_hashes(each)]) for each, code in zip(content, codes, strict=True)
    )
    expected = tuple(code.digest for code in codes)
    try:
        by_value = dumps((content, imported), codes, modules)
    except pickle.PicklingError as error:
        problem = str(error)
    with suppress(Exception):  # A pickle may also fail to load.
        if modules:
            pickled = dumps((content, {}), codes, []).content
            by_import, expected = pickled, tuple(code_of(each).digest for each in loads(pickled)[0])
    return Snapshot(
        tuple(objects),
        hashes,
        tuple(module.__name__ for module in modules),
        tuple(source_of(vars(each)) for each in modules),
        by_import,
        expected,
        by_value.content,
        problem,
        by_value.model,
        listing_of(by_value.copied, codes),
    )


def identity(function: Any) -> tuple[str, str]:
    """Return the forms of the code hash of a function or class, and the `file:line` of its definition if known.

    An object restored from a snapshot keeps the hash stored in that snapshot. Compare the result with a stored hash
    by `differs`, and store it by `to_store`, both of `libra.migrations.hashes`.
    """
    if id(function) in _captured:
        forms = _captured[id(function)][1]
    else:
        forms = " ".join([code_of(function).digest, *earlier_hashes(function)])
    inner = innermost(function)
    code = getattr(inner, "__code__", None) or getattr(type(inner).__call__, "__code__", None)
    return forms, f"{code.co_filename}:{code.co_firstlineno}" if code else ""


def is_saved(name: str) -> bool:
    """Return whether `name` refers to a pickled class, as `FILE.pickle:Class`.

    The path must contain a slash, which distinguishes it from a module name.
    """
    file = name.rpartition(":")[0]
    return file.endswith(SUFFIX) and "/" in file


def load_saved(file: Path, then: Callable[[Any], Any] = lambda content: content) -> Any:
    """Unpickle a file, which runs code from it, and return `then(content)` or raise `UserError`."""
    check_may_load(str(file))
    try:
        content = file.read_bytes()
        check_bytecode(content, file)
        return then(pickle.loads(content))
    except UserError:
        raise
    except Exception as error:  # A corrupt pickle can raise anything.
        raise UserError(
            f"{file}: cannot be loaded ({type(error).__name__}: {error}); use the environment that wrote it, or "
            "save the class in a file and name it as file.py:Class"
        ) from error


def texts_in(file: Path) -> Iterator[str]:
    """Yield the strings in a pickle, including the names of imported modules, without unpickling it."""
    with suppress(OSError, ValueError), file.open("rb") as stream:
        yield from (value for _, value, _ in pickletools.genops(stream) if isinstance(value, str))


def _restored(fields: dict[str, Any], index: int) -> Any:
    """Rebuild a `Snapshot` from its fields and return its object at `index`.

    Saved pickles refer to this function by name, so do not rename it.
    """
    snapshot = Snapshot(**migrated_snapshot(fields))
    found = snapshot.restore()[index]
    _captured[id(found)] = found, snapshot.hashes[index]
    return found


_load_once: Final = lru_cache(maxsize=8)(loads)
"""A cached `loads`. A snapshot's objects are stored in separate files, but must all come from a single load."""

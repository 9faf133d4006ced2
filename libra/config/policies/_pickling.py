# pyright: standard
"""Carries users' policy classes to other processes: to the workers of a sweep, and to a later replay.

A class from a notebook cell or a script cannot be imported elsewhere, and a module's file may have been edited since
it was imported. Such a class travels by value, through cloudpickle, with the functions and data that it uses.
"""

import dataclasses
import functools
import io
import pickle
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any, Final, get_type_hints

import cloudpickle

from libra.config.document import Document
from libra.config.policies.code import PolicyCode, policy_code
from libra.config.policies.sections import kind_key, own_kinds, section_key
from libra.core.errors import UserError
from libra.policies._pickled import SUFFIX, load_entry
from libra.policies.registry import PolicyEntry, Role, find_policy
from libra.record.own_files import POLICIES_FILE

_CACHED_FUNCTION: Final = type(functools.cache(len))


@dataclass(frozen=True, slots=True)
class PackedPolicy:
    """A policy as its sender has it loaded. pickled: empty if it cannot be pickled, and `problem` says why.

    modules: the user's own that it uses.
    """

    role: Role
    kind: str
    digest: str
    code_digest: str
    pickled: bytes
    problem: str = ""
    modules: tuple[str, ...] = ()


def is_from_main(kind: str) -> bool:
    """Whether the name is that of a class in a notebook or in the script that runs."""
    return kind.startswith("__main__:")


def pack(entry: PolicyEntry) -> PackedPolicy:
    """Describe the policy and pickle it by value."""
    code = policy_code(entry)
    try:
        pickled, problem = _pickled(dataclasses.replace(entry, digest=code.digest), [code]), ""
    except Exception as error:  # objects refuse in their own ways
        pickled, problem = b"", " ".join(str(error).split())
    modules = tuple(module.__name__ for module in code.modules)
    return PackedPolicy(entry.role, entry.kind, code.digest, code.code_digest, pickled, problem, modules)


def pack_or_refuse(role: Role, kind: str) -> PackedPolicy:
    """Pickle a policy for another machine or a real run. Raises UserError."""
    packed = pack(find_policy(role, kind))
    if packed.problem:
        raise UserError(
            f"{kind}: cannot be pickled for another process ({packed.problem}); create that object in the "
            f"constructor, or save the class in a file and name it as 'file.py:{kind.rpartition(':')[2]}'"
        )
    return packed


def move_to_files(document: Document, folder: Path, *, by_hash: bool) -> dict[str, bytes]:
    """Make the document name its classes from a notebook or script as pickles in `folder`, and return those by name.

    by_hash: each version of a class gets a file of its own. Raises UserError.
    """
    files: dict[str, bytes] = {}
    for role, kind in own_kinds(document):
        if is_from_main(kind):
            packed, key = pack_or_refuse(role, kind), f"{section_key(role)}.{kind_key(role)}"
            name = file_name(packed) if by_hash else f"{role}-policy{SUFFIX}"
            files[name] = packed.pickled
            saved = f"{folder.resolve() / name}:{kind.partition(':')[2]}"
            document.replace(key, saved, document.origin(tuple(key.split("."))))
    return files


def file_name(packed: PackedPolicy) -> str:
    """Return a name that only this version of the class has."""
    return f"{packed.role}-{packed.digest[:12]}{SUFFIX}"


@functools.cache
def unpack(packed: PackedPolicy) -> PolicyEntry:
    """Return the sender's policy in a worker: the imported one if that is the same. Raises UserError."""
    with suppress(UserError):
        imported = find_policy(packed.role, packed.kind)
        if policy_code(imported).digest == packed.digest:
            return imported
    if packed.problem:
        raise unsendable(packed)
    entry = load_entry(packed.pickled)
    if policy_code(entry, packed.modules).code_digest != packed.code_digest:
        raise UserError(
            f"{packed.kind}: a module that it imports was edited since Python loaded it; reload that module, or "
            "restart Python"
        )
    return entry


def copies(entries: Sequence[PolicyEntry]) -> list[PolicyEntry]:
    """Return the policies with new classes and module data, or none if they cannot be pickled.

    They are copied together, so that policies which share an object share its copy.
    """
    codes = [policy_code(entry) for entry in entries]
    named = [
        dataclasses.replace(entry, digest=entry.digest or code.digest)
        for entry, code in zip(entries, codes, strict=True)
    ]
    try:
        return load_entry(_pickled(named, codes))
    except Exception:  # objects refuse in their own ways
        return []


def _pickled(content: object, codes: Sequence[PolicyCode]) -> bytes:
    modules = dict.fromkeys(module for code in codes for module in code.modules)
    buffer = io.BytesIO()
    with _by_value(modules):
        _Pickler(buffer, modules).dump((content, _field_types(cls for code in codes for cls in code.classes)))
    return buffer.getvalue()


def unsendable(packed: PackedPolicy) -> UserError:
    """Return the error for a policy that can be neither imported nor pickled."""
    return UserError(
        f"{packed.kind}: other processes cannot import it as it is loaded here, and it cannot be pickled "
        f"({packed.problem}); create that object in the constructor, or use jobs=1"
    )


def store(entries: Iterable[PolicyEntry], folder: Path) -> list[str]:
    """Save the policies that no later process could import in a run's folder. Returns notes on what was left out.

    The manifest has the hashes of the policies, not of this file, whose bytes differ between processes.
    """
    packed = [pack(entry) for entry in entries if is_from_main(entry.kind)]
    if saved := [each.pickled for each in packed if not each.problem]:
        (folder / POLICIES_FILE).write_bytes(pickle.dumps(saved))
    return [
        f"{each.kind} cannot be pickled ({each.problem}), so the run replays only where that class is defined"
        for each in packed
        if each.problem
    ]


def load_stored(folder: Path) -> list[PolicyEntry]:
    """Return the policies of `store`. This runs code from the folder. Raises UserError."""
    path = folder / POLICIES_FILE
    try:
        return [load_entry(each) for each in pickle.loads(path.read_bytes())]
    except Exception as error:  # a damaged pickle raises anything
        raise UserError(
            f"{path}: cannot be loaded ({type(error).__name__}: {error}); use the environment that made the run"
        ) from error


def _field_types(classes: Iterable[type[Any]]) -> list[tuple[type[Any], dict[str, Any]]]:
    """Annotations that are text name things in a module that the receiver lacks, so they are evaluated here."""
    found = []
    for cls in filter(dataclasses.is_dataclass, classes):
        with suppress(NameError):  # then nothing validates it
            found.append((cls, get_type_hints(cls, include_extras=True)))
    return found


@contextmanager
def _by_value(modules: Iterable[ModuleType]) -> Iterator[None]:
    registered = cloudpickle.list_registry_pickle_by_value()
    added = [module for module in modules if module.__name__ not in registered]
    try:
        for module in added:
            cloudpickle.register_pickle_by_value(module)
        yield
    finally:
        for module in added:
            cloudpickle.unregister_pickle_by_value(module)


class _Pickler(cloudpickle.Pickler):
    """Adds dataclass defaults, cached functions and properties, and makes every load a new class."""

    def __init__(self, file: io.BytesIO, modules: Iterable[ModuleType]) -> None:
        super().__init__(file)
        self._own = {"__main__", *(module.__name__ for module in modules)}

    def reducer_override(self, obj: Any) -> Any:
        """See `pickle.Pickler`."""
        if obj is dataclasses.MISSING:  # compared by identity
            return getattr, (dataclasses, "MISSING")
        if isinstance(obj, _CACHED_FUNCTION) and obj.__module__ in self._own:
            return _cached, (obj.__wrapped__, obj.cache_parameters())
        if isinstance(obj, functools.cached_property):
            return functools.cached_property, (obj.func,), {"attrname": obj.attrname}
        reduced: Any = super().reducer_override(obj)
        if isinstance(reduced, tuple) and reduced[0].__name__.startswith("_make_skeleton"):
            # With its tracking id, loading it in the sender's process would overwrite the live class.
            build, (*arguments, _, extra), *rest = reduced
            return build, (*arguments, None, extra), *rest
        return reduced


def _cached(function: Any, parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)

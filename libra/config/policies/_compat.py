"""Compatibility wrappers for earlier releases' API for hashing and pickling policies.

They delegate to `_snapshots`, and Libra itself does not use them.
"""

import hashlib
import pickle
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

from libra.config.policies._snapshots import CapturedPolicies, check_can_travel
from libra.config.policies._snapshots import is_from_main as is_from_main
from libra.config.policies._snapshots import load_stored as load_stored
from libra.config.policies._snapshots import move_to_files as move_to_files
from libra.config.policies._snapshots import store as store
from libra.core.errors import UserError
from libra.policies.registry import PolicyEntry, Role, find_policy
from libra.policies.registry import load_file as load_file
from libra.system._usercode.digest import code_of, copied_modules, file_of
from libra.system._usercode.pickling import cached as _cached  # noqa: F401  # pyright: ignore[reportUnusedImport]
from libra.system._usercode.pickling import with_hints
from libra.system._usercode.snapshot import SUFFIX, is_saved


@dataclass(frozen=True, slots=True)
class PolicyCode:
    """The hash of a policy's code and data, and the user modules and classes that the policy uses.

    `digest` and `code_digest` are equal. See `libra.system._usercode.digest.Code`.
    """

    digest: str
    code_digest: str
    modules: tuple[ModuleType, ...]
    classes: tuple[type[Any], ...]
    names: frozenset[str] = frozenset()

    @property
    def source_digest(self) -> str:
        """The SHA-256 of the current contents of the modules' source files."""
        files = [Path(file) for module in self.modules if (file := file_of(module))]
        digests = sorted(hashlib.sha256(file.read_bytes()).digest() for file in files if file.is_file())
        return hashlib.sha256(b"".join(digests)).hexdigest()


@dataclass(frozen=True, slots=True)
class PackedPolicy:
    """A pickled policy class and its digests. If pickling failed, `pickled` is empty and `problem` says why."""

    role: Role
    kind: str
    digest: str
    code_digest: str
    pickled: bytes
    problem: str = ""
    modules: tuple[str, ...] = ()


def policy_code(entry: PolicyEntry, copied: Iterable[str] = ()) -> PolicyCode:
    copied_modules.update(copied)
    code = code_of(entry.policy)
    return PolicyCode(code.digest, code.digest, code.modules, code.classes, code.names)


def pack(entry: PolicyEntry) -> PackedPolicy:
    policies = CapturedPolicies({(entry.role, entry.kind): entry})
    snapshot, (key,) = policies.snapshot, policies
    pickled, problem = (policies.pickled(key), "") if snapshot.can_travel else (b"", snapshot.problem)
    return PackedPolicy(*key, snapshot.digests[0], snapshot.digests[0], pickled, problem, snapshot.modules)


def pack_or_refuse(role: Role, kind: str) -> PackedPolicy:
    check_can_travel(CapturedPolicies({(role, kind): find_policy(role, kind)}).snapshot)
    return pack(find_policy(role, kind))


def unpack(packed: PackedPolicy) -> PolicyEntry:
    if packed.problem:
        raise unsendable(packed)
    return load_entry(packed.pickled)


def unsendable(packed: PackedPolicy) -> UserError:
    return UserError(
        f"{packed.kind}: cannot be pickled ({packed.problem}); create that object in the constructor, or use jobs=1"
    )


def copies(entries: Sequence[PolicyEntry]) -> list[PolicyEntry]:
    return list(CapturedPolicies({(each.role, each.kind): each for each in entries}).copies().values())


def file_name(packed: PackedPolicy) -> str:
    return f"{packed.role}-{packed.digest[:12]}{SUFFIX}"


def is_pickled(kind: str) -> bool:
    return is_saved(kind)


def load_entry(pickled: bytes) -> Any:
    return with_hints(*pickle.loads(pickled))

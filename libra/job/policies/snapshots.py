"""Snapshots of user-defined scheduling policy classes, for use by sweep workers, training jobs and replays."""

import hashlib
import pickle
import sys
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, TypeAlias

from libra.config.reading.short_keys import source_places, workload_keys
from libra.config.reading.tree import Document
from libra.config.unchecked import origin_at, value_at
from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.job.policies.sections import kind_key, own_kinds, section_key
from libra.policies.registry import PolicyEntry, Role, find_policy, saved_entry
from libra.record.directory import POLICIES_FILE
from libra.system import atomic
from libra.usercode.classes import is_as_imported, load_class
from libra.usercode.digest import code_of
from libra.usercode.loading import located, module_name
from libra.usercode.pickling import with_hints
from libra.usercode.portable import Call
from libra.usercode.snapshot import SUFFIX, Snapshot, capture, is_saved, load_saved

Key: TypeAlias = tuple[Role, str]
"""A policy's role and its name in the config."""


class CapturedPolicies(Mapping[Any, PolicyEntry]):
    """A picklable mapping of user-defined scheduling policies, keyed by (role, name).

    Another process restores the policy classes on first lookup.
    """

    def __init__(self, entries: Mapping[Key, PolicyEntry]) -> None:
        self.snapshot = capture({each.kind: each.policy for each in entries.values()})
        self._loaded: list[Any] = list({each.kind: each.policy for each in entries.values()}.values())
        self._places = {key: self.snapshot.names.index(each.kind) for key, each in entries.items()}
        self._digests = {
            key: each.digest or self.snapshot.digests[self._places[key]] for key, each in entries.items()
        }

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_loaded": []}

    def __getitem__(self, key: Key) -> PolicyEntry:
        return self._entry(key, self._places[key], self._loaded or _restored(self.snapshot))

    def __iter__(self) -> Iterator[Key]:
        return iter(self._places)

    def __len__(self) -> int:
        return len(self._places)

    def copies(self) -> dict[Any, PolicyEntry]:
        """Return the policies with fresh copies of their classes and module data, or {} if copying fails."""
        try:
            classes = self.snapshot.copies()
        except Exception:  # No copy was captured, or an object raised its own error while being unpickled.
            return {}
        return {key: self._entry(key, place, classes) for key, place in self._places.items()}

    def pickled(self, key: Key) -> bytes:
        """Return the pickle file content for one policy, which a config can reference as `FILE.pickle:Class`."""
        place = self._places[key]
        arguments = key[0], self.snapshot.saved(place), self.snapshot.names[place], self._digests[key]
        return pickle.dumps((Call(saved_entry, arguments), ()))

    def file_name(self, key: Key) -> str:
        """Return the name of a policy's pickle file, which changes if any policy in this mapping changes."""
        together = hashlib.sha256("".join(self._digests.values()).encode()).hexdigest()
        return f"{key[0]}-{together[:12]}{SUFFIX}"

    def _entry(self, key: Key, place: int, classes: list[Any]) -> PolicyEntry:
        return saved_entry(key[0], classes[place], self.snapshot.names[place], self._digests[key])


def is_from_main(kind: str) -> bool:
    """Return whether `kind` refers to a class defined in `__main__`, that is, a notebook or the running script."""
    return kind.startswith("__main__:")


def own_policies(document: Document) -> dict[Key, PolicyEntry]:
    """Load the user-defined scheduling policies that a config specifies.

    Files that fail to load are skipped here and reported when the config is resolved.

    Raises:
        UserError: If a class from a notebook or script fails to load, since the resolving process may not
            have it.
    """
    found: dict[Key, PolicyEntry] = {}
    for key in own_kinds(document):
        try:
            found[key] = document.policies.get(key) or find_policy(*key)
        except UserError:
            if is_from_main(key[1]):
                raise
    return {key: entry for key, entry in found.items() if entry.is_own}


def check_can_travel(snapshot: Snapshot, alternative: str = "") -> None:
    """Raise UserError if the snapshot's classes cannot be sent to another process."""
    if not snapshot.can_travel:
        name = next((each for each in snapshot.names if is_from_main(each)), snapshot.names[0])
        alternative = (
            alternative or f"save the class in a file and name it as 'file.py:{name.rpartition(':')[2]}'"
        )
        raise UserError(
            f"{name}: cannot be pickled for another process ({snapshot.problem}); create that object in the "
            f"constructor, or {alternative}"
        )


def move_to_files(document: Document, folder: Path, *, by_hash: bool) -> dict[str, bytes]:
    """Pickle the config's user-defined classes, and point the config at the pickle files in `folder`.

    Pickling is skipped if a new process is known to import the same classes from their original source.

    Args:
        by_hash: Give each version of a class its own file name.

    Returns:
        The files' contents by name, for the caller to write.

    Raises:
        UserError: If a class cannot be pickled.
    """
    files: dict[str, bytes] = {}

    def move(key: str, name: str, snapshot: Snapshot, content: bytes) -> None:
        files.update(snapshot.files(name, content))
        class_name = value_at(document, key).rpartition(":")[2]
        document.replace(key, f"{folder.resolve() / name}:{class_name}", origin_at(document, key))

    entries = {key: entry for key, entry in own_policies(document).items() if not is_saved(key[1])}
    if not all(is_as_imported(each.kind, code_of(each.policy).digest) for each in entries.values()):
        policies = CapturedPolicies(entries)
        check_can_travel(policies.snapshot)
        for role, kind in policies:
            name = policies.file_name((role, kind)) if by_hash else f"{role}-policy{SUFFIX}"
            move(
                f"{section_key(role)}.{kind_key(role)}",
                name,
                policies.snapshot,
                policies.pickled((role, kind)),
            )
    for key in (f"{each}.environment.kind" for each in workload_keys(document)):
        if snapshot := _environment(document, key):
            check_can_travel(snapshot)
            # The sources of a mix need files of their own.
            version = f"-{snapshot.digests[0][:12]}" if by_hash or source_places(document) else ""
            move(key, f"environment{version}{SUFFIX}", snapshot, pickle.dumps(snapshot.saved(0)))
    return files


def spare_copies(document: Document) -> tuple[dict[str, str], dict[str, bytes]]:
    """Pickle the policies that a config loads from user files or modules, as a fallback if those go missing.

    Returns:
        The file names by policy, and the contents by file name.
    """
    entries = {
        key: entry
        for key, entry in own_policies(document).items()
        if not is_saved(key[1]) and not key[1].startswith("libra.")
    }
    if not entries or not (policies := CapturedPolicies(entries)).snapshot.can_travel:
        return {}, {}
    names = {key[1]: policies.file_name(key) for key in policies}
    files: dict[str, bytes] = {}
    for key in policies:
        files |= policies.snapshot.files(policies.file_name(key), policies.pickled(key))
    return names, files


def _environment(document: Document, key: str) -> Snapshot | None:
    """Return a snapshot of the user's task environment class, or None if another process can simply import it.

    A snapshot is needed if the class loaded in this process may differ from its source file.
    """
    kind = located(str(value_at(document, key)), document.folder_of(tuple(key.split("."))))
    if module_name(kind.rpartition(":")[0]) not in sys.modules:
        return None
    snapshot = capture({kind: load_class(kind)})
    return None if is_as_imported(kind, snapshot.digests[0]) else snapshot


def store(entries: Iterable[PolicyEntry], folder: Path) -> list[Finding]:
    """Pickle the scheduling policies defined in `__main__` into a run's folder, and return a note per failure.

    A later replay could not import such policies. The pickle's bytes vary between processes, so the run's
    manifest records the policies' hashes instead of the file's.
    """
    own: dict[Key, PolicyEntry] = {
        (each.role, each.kind): each for each in entries if is_from_main(each.kind)
    }
    if not own:
        return []
    policies = CapturedPolicies(own)
    if not policies.snapshot.can_travel:
        problem = policies.snapshot.problem
        text = f"cannot be pickled ({problem}), so the run replays only where that class is defined"
        return [Finding.note("unstored_policy", f"{kind} {text}") for _, kind in own]
    pickled = pickle.dumps([policies.pickled(key) for key in policies])
    for name, content in policies.snapshot.files(POLICIES_FILE, pickled).items():
        atomic.write_file(folder / name, content)
    return []


def load_stored(folder: Path) -> list[PolicyEntry]:
    """Unpickle the scheduling policies saved in a run's folder, which runs their code. May raise UserError."""
    return load_saved(
        folder / POLICIES_FILE, lambda saved: [with_hints(*pickle.loads(each)) for each in saved]
    )


@cache
def _restored(snapshot: Snapshot) -> list[Any]:
    """Return a snapshot's classes, cached because a sweep worker runs many simulations.

    Classes that could not be pickled are imported by name, which works because the worker has rerun the
    user's script.
    """
    if snapshot.can_travel:
        return snapshot.restore()
    classes = [load_class(name) for name in snapshot.names]
    if tuple(code_of(each).digest for each in classes) != snapshot.digests:
        check_can_travel(snapshot, "use jobs=1")
    return classes

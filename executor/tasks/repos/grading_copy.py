"""Runs the hidden tests in an untouched workspace that gets the agent's changes to the code under test.

Nothing else of the agent's workspace takes part: neither the test runner's files (`runner_files`), nor anything
outside the repository. An agent can replace the programs in its container, so all that they print is untrusted.
"""

import asyncio
import base64
import io
import re
import shlex
import tarfile
import zlib
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import replace
from itertools import islice
from posixpath import basename
from typing import Final, NamedTuple, TypeAlias

from executor.tasks.repos.runner_files import SETTINGS_FILES, UNLISTED, Imports, RunnerFiles, folders_of
from executor.tasks.repos.runner_settings import SHARED_FILES, runner_sections, with_original_runner
from executor.tasks.tools.result import EnvironmentFailed, ToolResult
from libra.core.ids import ToolStatus

Shell: TypeAlias = Callable[[str, bytes, float, int], Awaitable[ToolResult]]
"""Runs a command in a repository, given the command, its input, its time limit and its output limit in bytes."""

TESTS_OUTPUT_BYTES: Final = 1 << 22
"""The output limit for hidden tests. It is large because the output is never shown and the summary comes last."""
MAX_CHANGES_BYTES: Final = 1 << 28
"""The most bytes of changed files that are graded. Beyond it, the largest files stay as they were."""

_LISTING_BYTES: Final = 1 << 26
_COPY_S: Final = 120.0
_PRUNED: Final = " -o ".join(f"-name {name}" for name in UNLISTED)
# BusyBox's `find` cannot print sizes and times, so every file then counts as changed.
_LIST: Final = rf"""
list() {{ find . \( {_PRUNED} \) -prune -o "$@"; }}
if find . -prune -printf '' 2>/dev/null; then
    list -printf '%y %s %m %T@\0%p\0'
else
    for kind in d f l; do list -type $kind -exec printf "$kind 0"'\000%s\000' {{}} +; done
fi 2>/dev/null | base64 -w 0
"""
_PACK: Final = "tar -cz -T - 2>/dev/null | base64 -w 0"
_INTERPRETER: Final = re.compile(r"[\w./-]*\bpython[\d.]*(?=\s)")
_IMPORTS: Final = """
import sys
del sys.path[0]
import os, pkgutil
here = os.getcwd() + "/"
own = [each for each in sys.path if (each + "/").startswith(here) and "-packages" not in each]
for each in own:
    print("folder " + each[len(here):])
for each in pkgutil.iter_modules([each for each in sys.path if each not in own]):
    print("module " + each[1])
"""
"""A program for any Python that prints the repository's folders on `sys.path`, and the installed modules."""


class _Entry(NamedTuple):
    """A listed path. `kind` is `d`, `f` or `l` as in `find`, and `stamp` its mode and time, or "" if unknown."""

    kind: str
    size: int
    stamp: str


class _Member(NamedTuple):
    header: tarfile.TarInfo
    content: bytes = b""


class _Unreadable(Exception):
    """The error for a listing or an archive that a workspace did not deliver."""

    def __init__(self, result: ToolResult) -> None:
        super().__init__(" ".join(result.payload[-200:].split()) or "no output")
        self.result = result


async def run_hidden_tests(
    agent: Shell, untouched: Shell, hidden: bytes, command: str, time_limit_s: float
) -> ToolResult:
    """Copy the agent's changes and the hidden tests into the `untouched` workspace, and run `command` there.

    If the agent's repository cannot be read, the result is a failure that reports no test.

    Args:
        hidden: The hidden tests, as a gzipped tar archive.

    Raises:
        EnvironmentFailed: If the untouched workspace does not work.
    """
    tests = await asyncio.to_thread(_members, hidden)
    contents = {path: each.content for path, each in tests.items() if not each.header.isdir()}
    try:
        original = await _listing(untouched)
        try:
            edited = await _listing(agent)
            rules, wanted, removed = await asyncio.to_thread(_compare, original, edited, contents, command)
            changes = await _fetch(agent, wanted)
        except _Unreadable as error:
            status = ToolStatus.FAILURE if error.result.status is ToolStatus.SUCCESS else error.result.status
            return replace(error.result, status=status, payload="the repository cannot be read")
        changes = await _without_runner(untouched, rules, original, changes)
    except _Unreadable as error:
        raise EnvironmentFailed(f"the untouched repository cannot be read: {error}") from None
    deleted, archive = await asyncio.to_thread(_applied, original, edited, removed, changes, tests)
    if deleted:
        script = "".join(f"rm -rf -- {shlex.quote(path)}\n" for path in deleted)
        await untouched("/bin/sh", script.encode(errors="surrogateescape"), _COPY_S, 4096)
    return await untouched(f"tar -xz && {{ {command}\n}}", archive, time_limit_s, TESTS_OUTPUT_BYTES)


async def _listing(shell: Shell) -> dict[str, _Entry]:
    result = await shell(_LIST, b"", _COPY_S, _LISTING_BYTES)
    try:
        return await asyncio.to_thread(_entries, result.payload)
    except ValueError:
        raise _Unreadable(result) from None


def _entries(output: str) -> dict[str, _Entry]:
    """Parse the output of `_LIST`, or raise ValueError."""
    fields = base64.b64decode(output, validate=True).decode(errors="surrogateescape").split("\0")
    if fields[1:2] != ["."]:
        raise ValueError("no listing")
    entries: dict[str, _Entry] = {}
    for about, name in zip(fields[2::2], fields[3::2], strict=False):
        kind, size, *stamp = about.split(" ", 2)
        path = name.removeprefix("./")
        is_plain = {"", ".", ".."}.isdisjoint(path.split("/")) and "\n" not in path and "\\" not in path
        if is_plain and kind in ("d", "f", "l"):
            entries[path] = _Entry(kind, int(size), "".join(stamp))
    return entries


def _compare(
    original: Mapping[str, _Entry], edited: Mapping[str, _Entry], hidden: Mapping[str, bytes], command: str
) -> tuple[RunnerFiles, list[str], set[str]]:
    """Return the task's rules, the changed files and links, and the paths that the agent removed or retyped."""
    rules = RunnerFiles(original, edited, hidden, command)

    def may_change(path: str, entry: _Entry) -> bool:
        return not rules.belongs_to_runner(path, entry.kind == "d")

    changed = sorted(
        (entry.size, path)
        for path, entry in edited.items()
        if entry.kind != "d" and (entry != original.get(path) or not entry.stamp) and may_change(path, entry)
    )
    total = 0
    wanted = [path for size, path in changed if (total := total + size) <= MAX_CHANGES_BYTES]
    removed = {
        path
        for path, entry in original.items()
        if (path not in edited or edited[path].kind != entry.kind) and may_change(path, entry)
        if basename(path) not in SHARED_FILES and not rules.is_collected(path)
    }
    return rules, wanted, removed


async def _fetch(shell: Shell, paths: Collection[str]) -> dict[str, _Member]:
    """Return the files and links at `paths`, without those that cannot be read."""
    if not paths:
        return {}
    names = "".join(f"./{path}\n" for path in paths).encode(errors="surrogateescape")
    result = await shell(_PACK, names, _COPY_S, 2 * MAX_CHANGES_BYTES)
    try:
        members = await asyncio.to_thread(
            lambda: _members(base64.b64decode(result.payload, validate=True), MAX_CHANGES_BYTES, len(paths))
        )
    except (ValueError, KeyError, OSError, EOFError, RecursionError, tarfile.TarError, zlib.error):
        raise _Unreadable(result) from None
    return {path: members[path] for path in paths if path in members and not members[path].header.isdir()}


def _members(
    archive: bytes, max_bytes: float = float("inf"), max_count: int | None = None
) -> dict[str, _Member]:
    """Return an archive's folders, files and links by path, without owners. Raises ValueError beyond `max_bytes`."""
    members: dict[str, _Member] = {}
    with tarfile.open(fileobj=io.BytesIO(archive), mode="r:gz") as files:
        for found in islice(files, max_count):
            header = tarfile.TarInfo(found.name.removeprefix("./"))
            header.mode, header.mtime = found.mode & 0o777, found.mtime
            content = members[found.linkname.removeprefix("./")].content if found.islnk() else b""
            if (max_bytes := max_bytes - found.size - len(content)) < 0:
                raise ValueError("too large")
            if found.isdir() or found.issym():
                header.type, header.linkname = found.type, found.linkname
            elif found.isfile() and (file := files.extractfile(found)):
                content = file.read()
            members[header.name] = _Member(header, content)
    return members


async def _without_runner(
    untouched: Shell, rules: RunnerFiles, original: Collection[str], changes: Mapping[str, _Member]
) -> dict[str, _Member]:
    """Return `changes` without tests, modules that shadow others, and edits to the runner's settings."""
    contents = {path: each.content for path, each in changes.items()}
    shared = [path for path in changes if basename(path) in SHARED_FILES]
    modules = {path for path, each in changes.items() if rules.may_shadow(path, each.header.issym())}
    needed = (*shared, *SHARED_FILES, *SETTINGS_FILES) if modules else shared
    settings = await _fetch(untouched, {path for path in needed if path in original})
    imports = await _imports(untouched, rules.commands) if modules else Imports()

    def choose() -> dict[str, _Member]:
        sections = "\n".join(runner_sections(each.content) for each in settings.values())
        ignored = rules.unused_tests(contents) | rules.shadows(modules, contents, imports, sections)
        kept = {path: each for path, each in changes.items() if path not in ignored}
        for path in kept.keys() & shared:
            new, old = kept.pop(path), settings.get(path, _Member(tarfile.TarInfo()))
            if new.header.isfile() and old.header.isfile():
                kept[path] = new._replace(content=with_original_runner(path, new.content, old.content))
        return kept

    return await asyncio.to_thread(choose)


async def _imports(untouched: Shell, commands: str) -> Imports:
    """Ask the Pythons that the tests' commands name, or else the usual ones, what they can import."""
    pythons = dict.fromkeys(_INTERPRETER.findall(commands) or (".venv/bin/python", "python3"))
    script = "".join(f"{python} -c {shlex.quote(_IMPORTS)} 2>/dev/null; " for python in pythons)
    result = await untouched(f"{script}true", b"", _COPY_S, TESTS_OUTPUT_BYTES)
    if result.status is not ToolStatus.SUCCESS:
        raise _Unreadable(result)
    return Imports(*(set(re.findall(rf"(?m)^{kind} (.*)", result.payload)) for kind in ("folder", "module")))


def _applied(
    original: Mapping[str, _Entry],
    edited: Mapping[str, _Entry],
    removed: Collection[str],
    changes: Mapping[str, _Member],
    tests: Mapping[str, _Member],
) -> tuple[list[str], bytes]:
    """Return the paths to delete in the untouched repository, and the archive to unpack there afterwards.

    A change is left out if it would displace a file that must stay, or be written through a link.
    """
    staying = {path: entry.kind for path, entry in original.items() if path not in removed}
    kinds = staying | {folder: "d" for path in staying for folder in folders_of(path) if folder in original}
    deleted = sorted(path for path in removed if path not in kinds)
    kinds = {folder: "d" for path in tests for folder in folders_of(path)} | kinds
    kinds |= {path: "d" if each.header.isdir() else "f" for path, each in tests.items()}
    added = {path: _folder(path) for path in edited if edited[path].kind == "d" and path not in original}
    members: list[_Member] = []
    for path, member in sorted((added | dict(changes)).items()):
        is_free = path not in tests and kinds.get(path) != "d"
        if is_free and all(kinds.get(folder, "d") == "d" for folder in folders_of(path)):
            kinds |= dict.fromkeys(folders_of(path), "d") | {path: "d" if member.header.isdir() else "f"}
            members.append(member)
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz", compresslevel=1, format=tarfile.GNU_FORMAT) as files:
        for header, content in (*members, *tests.values()):
            header.size = len(content)
            files.addfile(header, io.BytesIO(content))
    return deleted, archive.getvalue()


def _folder(path: str) -> _Member:
    header = tarfile.TarInfo(path)
    header.type, header.mode = tarfile.DIRTYPE, 0o755
    return _Member(header)

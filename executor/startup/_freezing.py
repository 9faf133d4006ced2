"""Copies a job's settings and the user's code when it is submitted, for `libra.system._usercode.submitted`."""

import ast
import os
import pickletools
import re
import shutil
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from executor.startup.plan import RunPlan
from libra.config.document import KeyPath
from libra.system._usercode.edits import is_users_file
from libra.system._usercode.loading import is_file
from libra.system._usercode.submitted import as_submitted, copy_of, settings_read

_MODULE: Final = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*")
_LARGEST_PICKLE_BYTES: Final = 2**24
"""A larger one holds a model, and is not searched for the names of modules."""


def submitted_folder(root: Path) -> Path:
    """Return where the run's newest job has its copies."""
    return root.resolve() / "logs" / "submitted"


def freeze(plans: Sequence[RunPlan], root: Path) -> None:
    """Replace the copies of an earlier submission. Raises OSError."""
    folder = submitted_folder(root)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    files = {*settings_read, *_own_code(plans)}
    for file in filter(
        Path.is_file, {*files, *map(Path.resolve, files)}
    ):  # A link may be read by either name.
        copy = copy_of(file, folder)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copy)


def _own_code(plans: Sequence[RunPlan]) -> set[Path]:
    """Return the files that the jobs name, and the user's modules that these may import."""
    named: list[Path] = []
    modules: list[str] = []
    for plan in plans:
        document = plan.resolved.document
        for place, source in _sources(document.tree, ()):
            if is_file(source) or source.endswith(".pickle"):
                named.append((document.folder_of(place) / source).resolve())
            else:
                modules.append(source)
    folders = {*(file.parent for file in named), *(Path(each).resolve() for each in sys.path)}
    pickles = [file for file in named if file.suffix == ".pickle"]
    # `executor.train` keeps the functions of a job in pickles beside the files that it names.
    pickles += [
        each for file in named if file.parent.suffix == ".job" for each in file.parent.glob("*.pickle")
    ]
    modules += [name for file in pickles for name in _names_in_pickle(file)]
    return with_imports([file for file in named if file.suffix == ".py"], modules, folders)


def with_imports(files: Iterable[Path], modules: Iterable[str], folders: Collection[Path]) -> set[Path]:
    """Return these files, those of these modules, and the user's files in `folders` that any of them may import."""
    found: set[Path] = set()
    pending = [*files, *_files_of(modules, folders)]
    while pending:
        if (file := pending.pop()) not in found:
            found.add(file)
            pending += _imported_by(file, folders)
    return found


def _sources(value: Any, place: KeyPath) -> Iterator[tuple[KeyPath, str]]:
    """Yield the part before the colon of every text that may name code."""
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _sources(item, (*place, key))
    elif isinstance(value, str) and ":" in value and value.rpartition(":")[2].isidentifier():
        yield place, value.rpartition(":")[0]


def _imported_by(file: Path, folders: Iterable[Path]) -> Iterator[Path]:
    with suppress(
        OSError, SyntaxError, ValueError, IndexError
    ):  # The job reports a file that it cannot load.
        for node in ast.walk(ast.parse(as_submitted(file).read_bytes())):
            if isinstance(node, ast.Import):
                yield from _files_of((alias.name for alias in node.names), folders)
            elif isinstance(node, ast.ImportFrom):
                package = f"{node.module}." if node.module else ""
                names = [f"{package}{alias.name}".removesuffix(".*") for alias in node.names]
                yield from _files_of(names, [file.parents[node.level - 1]] if node.level else folders)


def _files_of(modules: Iterable[str], folders: Iterable[Path]) -> Iterator[Path]:
    """Yield the user's files that importing these modules could run, with those of their packages."""
    own = [folder for folder in folders if is_users_file(str(folder))]
    for module in filter(_MODULE.fullmatch, set(modules)):
        for folder in own:
            for part in module.split("."):
                files = (folder / f"{part}.py", folder / part / "__init__.py")
                yield from (file for file in files if os.path.isfile(file) and is_users_file(str(file)))
                folder = folder / part


def _names_in_pickle(file: Path) -> Iterator[str]:
    with suppress(OSError, ValueError):
        if file.stat().st_size <= _LARGEST_PICKLE_BYTES:
            yield from (
                value for _, value, _ in pickletools.genops(file.read_bytes()) if isinstance(value, str)
            )

"""Finds and hashes the user's source files, which a queued job reads as they were at submission.

A run's main process cannot import agents, which run in another Python environment, or loss functions, which
need torch. The hashes ignore comments and formatting.

Lets a queued job read its config files and user code as they were at submission. `submit` copies the files into one
folder, mirroring their absolute paths. The job still uses the original paths, so relative paths, `__file__` and the
stored config work as in a local run. This module uses only the standard library, because reward and agent processes
run it by path.
"""

import ast
import hashlib
import os
import re
import sys
import sysconfig
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import cache
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import Final

from libra.usercode.loading import is_file
from libra.usercode.shadowing import PACKAGES, ROOT

_MODULE: Final = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*")
_STDLIB = Path(sysconfig.get_path("stdlib")).resolve()
"""The standard library's folder. It is resolved at import, because the first `sysconfig` call opens files
that would otherwise be tracked as reads.
"""

VARIABLE: Final = "LIBRA_SUBMITTED_FILES"
"""The environment variable that points a job's processes to the files copied at submission."""
settings_read: Final[set[Path]] = set()
"""The config files that this process has requested, which `submit` copies."""


@cache
def is_users_file(file: str | None) -> bool:
    """Return whether a file belongs neither to Python, nor to an installed package, nor to Libra."""
    if file is None or file in ("built-in", "frozen"):
        return False
    path = Path(file).resolve()
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    return not is_installed and not any(map(path.is_relative_to, _non_user_folders()))


def imports_in(source: bytes) -> Iterator[tuple[int, str]]:
    """Yield (relative import level, name) for each module that the source code may import."""
    with suppress(SyntaxError, ValueError):  # The error is reported when the file is loaded.
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                yield from ((0, alias.name) for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                yield node.level, node.module or ""
                package = f"{node.module}." if node.module else ""
                yield from ((node.level, package + alias.name) for alias in node.names)


def with_imports(files: Iterable[Path], modules: Iterable[str], folders: Collection[Path]) -> set[Path]:
    """Return `files`, the files of `modules`, and their transitive user imports found in `folders`."""
    found: set[Path] = set()
    pending = [*files, *(file for module in set(modules) for file in _files_of(module, folders))]
    while pending:
        if (file := pending.pop()) not in found:
            found.add(file)
            for level, module in imports_in(_source(file)):
                pending += _files_of(module, file.parents[level - 1 : level] if level else folders)
    return found


def files_behind(sources: Collection[str], *more_folders: Path) -> set[Path]:
    """Return the source files for these paths or module names, plus all user files they may import."""
    files = [Path(each).resolve() for each in sources if is_file(each)]
    folders = {*more_folders, *(file.parent for file in files), *(Path(each).resolve() for each in sys.path)}
    return with_imports(files, [each for each in sources if not is_file(each)], folders)


def source_digests(names: Iterable[str], *more_folders: Path) -> dict[str, str | None]:
    """Hash the user files that each `file.py:name` or `module:name` may import.

    The keys are labels such as "the code in agent.py".
    """
    by_name: dict[str, list[bytes]] = {}
    for file in files_behind([name.rpartition(":")[0] for name in names if ":" in name], *more_folders):
        if code := _code(file):
            kind = "snapshot" if file.parent.suffix == ".job" else "code"
            by_name.setdefault(f"the {kind} in {file.name}", []).append(code)
    return {
        name: hashlib.sha256(b"".join(sorted(codes))).hexdigest()[:16]
        for name, codes in sorted(by_name.items())
    }


@cache
def _non_user_folders() -> list[Path]:
    return [_STDLIB, *(ROOT / name for name in PACKAGES)]


def _files_of(module: str, folders: Iterable[Path]) -> Iterator[Path]:
    """Yield the user files that importing a module could run, including its parent packages."""
    for folder in folders if _MODULE.fullmatch(module) else ():
        for part in module.split(".") if is_users_file(str(folder)) else ():
            files = (folder / f"{part}.py", folder / part / "__init__.py")
            yield from (file for file in files if os.path.isfile(file) and is_users_file(str(file)))
            folder = folder / part


def _source(file: Path) -> bytes:
    try:
        return as_submitted(file).read_bytes()
    except OSError:
        return b""


def _code(file: Path) -> bytes:
    """Return a file's code without comments, docstrings and formatting."""
    source = _source(file)
    if file.parent.suffix == ".job":  # `executor.train` generates these files, which only load snapshots.
        return b"".join(re.findall(rb"# snapshot:\w+", source))
    try:
        tree = ast.parse(source)
    except (SyntaxError, ValueError):  # An agent may use the syntax of a newer Python.
        return source
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            node.body = [each for each in node.body if not _is_bare_constant(each)]
    return ast.unparse(tree).encode(errors="replace")


def _is_bare_constant(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def copy_of(path: Path, folder: Path) -> Path:
    """Return the path of a file's copy under `folder`, which mirrors its absolute path."""
    return folder.joinpath(*path.parent.resolve().parts[1:], path.name)


def as_submitted(path: Path) -> Path:
    """Return the copy of `path` made at job submission, or `path` itself if there is none."""
    folder = os.environ.get(VARIABLE)  # noqa: TID251 - it says where files are, and is no setting
    if folder and path.name in _names_in(folder) and (copy := copy_of(path, Path(folder))).is_file():
        return copy
    return path


def settings_file(path: Path) -> Path:
    """Return the path from which to read a config file: its submission-time copy in a job, else `path`.

    The file is also recorded, so that a later job submission copies it.
    """
    settings_read.add(path.absolute())
    return as_submitted(path)


def redirect_imports() -> None:
    """In a submitted job, make imports use the source copies made at submission, if any."""
    if VARIABLE not in os.environ:  # noqa: TID251
        return
    get_code = SourceFileLoader.get_code

    def get_submitted_code(self: SourceFileLoader, fullname: str) -> CodeType | None:
        copy = as_submitted(Path(self.path))
        if copy == Path(self.path):
            return get_code(self, fullname)
        return compile(copy.read_bytes(), copy, "exec", dont_inherit=True)

    # Patch the loader, because an import finder would miss files that are loaded by path.
    SourceFileLoader.get_code = get_submitted_code


@cache
def _names_in(folder: str) -> frozenset[str]:
    """Return the names of all files under `folder`, cached.

    This saves a shared file system lookup for each of the thousands of modules that torch imports.
    """
    return frozenset(name for _, _, names in os.walk(folder) for name in names)

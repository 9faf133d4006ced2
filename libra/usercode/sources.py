"""Finds the user's source files, and hashes code by its source text if it cannot be imported.

A run's main process cannot import agents, which run in another Python environment, or loss functions, which
need torch. The hashes ignore comments and formatting.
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
from pathlib import Path
from typing import Final

from libra.migrations.hashes import FROM_SOURCE, earlier_file_hash, earlier_text, forms_of_job_file
from libra.usercode.loading import is_file
from libra.usercode.shadowing import PACKAGES, ROOT
from libra.usercode.submitted import as_submitted
from libra.usercode.syntax import parsed, syntax_hash

_MODULE: Final = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*")
_HASH_LINE: Final = re.compile(r"^# (\S.*)$", re.MULTILINE)
_STDLIB = Path(sysconfig.get_path("stdlib")).resolve()
"""The standard library's folder. It is resolved at import, because the first `sysconfig` call opens files
that would otherwise be tracked as reads.
"""
_NON_USER_FOLDERS: Final = (_STDLIB, *(ROOT / name for name in PACKAGES))


@cache
def is_users_file(file: str | None) -> bool:
    """Return whether a file belongs neither to Python, nor to an installed package, nor to Libra."""
    if file is None or file in ("built-in", "frozen"):
        return False
    path = Path(file).resolve()
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    return not is_installed and not any(map(path.is_relative_to, _NON_USER_FOLDERS))


def imports_in(source: bytes) -> Iterator[tuple[int, str]]:
    """Yield (relative import level, name) for each module that the source code may import."""
    with suppress(SyntaxError, ValueError):  # The error is reported when the file is loaded.
        for node in ast.walk(parsed(source)):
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
    digests: dict[str, str | None] = {}
    for file in files_behind([name.rpartition(":")[0] for name in names if ":" in name], *more_folders):
        if file.parent.suffix != ".job":
            by_name.setdefault(f"the code in {file.name}", []).append(_source(file))
        elif functions := _HASH_LINE.findall(_source(file).decode(errors="replace")):
            # `executor.train` generates these files, which only load snapshots and list their hashes.
            digests[f"the snapshot in {file.name}"] = forms_of_job_file(functions)
    digests |= {name: digest for name, sources in by_name.items() if (digest := _files_digest(sources))}
    return dict(sorted(digests.items()))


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


def _files_digest(sources: list[bytes]) -> str:
    """Hash files without their comments, docstrings and formatting. Return "" if they have no code."""
    hashes: list[str] = []
    texts: list[bytes] = []
    for source in sources:
        try:
            tree = _without_docstrings(parsed(source))
        except (SyntaxError, ValueError):  # An agent may use the syntax of a newer Python.
            hashes.append(source.hex())
            texts.append(source)
        else:
            hashes += [syntax_hash(tree)] if tree.body else []
            texts.append(earlier_text(tree))
    digest = hashlib.sha256(" ".join(sorted(hashes)).encode()).hexdigest()[:16]
    return f"{digest}{FROM_SOURCE} {earlier_file_hash(texts)}" if hashes else ""


def _without_docstrings(tree: ast.Module) -> ast.Module:
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            node.body = [each for each in node.body if not _is_bare_constant(each)]
    return tree


def _is_bare_constant(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)

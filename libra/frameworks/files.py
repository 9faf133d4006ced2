# pyright: standard
"""Size-limited reading of users' text files, and lookup of the files that a script references."""

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.system.text import decoded_text

MAX_SCRIPT_BYTES: Final = 1_000_000
_MAX_FOLDERS: Final = 3000
_MAX_DEPTH: Final = 4


def require_file(path: Path) -> None:
    """Raise UserError unless `path` is a regular file."""
    if not is_file(path):
        raise UserError(
            f"{path}: {'is not a file' if path.exists() else 'there is no such file'}; check the name"
        )


def is_file(path: Path) -> bool:
    """Return whether `path` is a regular file, treating an invalid path as False."""
    return os.path.isfile(path)


def read_text(path: Path) -> str:
    """Read a text file, normalizing line endings to LF and keeping invalid UTF-8 as surrogates.

    Raises:
        UserError: If the file is unreadable or too large.
    """
    require_file(path)
    try:
        with path.open("rb") as file:
            content = file.read(MAX_SCRIPT_BYTES + 1)
    except OSError as error:
        raise UserError(f"{path}: cannot be read ({error.strerror})") from None
    if len(content) > MAX_SCRIPT_BYTES:
        raise UserError(
            f"{path}: has more than {MAX_SCRIPT_BYTES:,} bytes; give a launch script or a YAML file"
        )
    try:
        text = decoded_text(content, "surrogateescape")
    except UnicodeError as error:
        raise UserError(f"{path}: cannot be decoded ({error}); save the file as UTF-8") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def roots_of(folders: Iterable[Path]) -> Iterator[Path]:
    """Yield each directory and its ancestors, up to the root of its Git repository."""
    for folder in map(Path.resolve, folders):
        for root in (folder, *folder.parents):
            yield root
            if (root / ".git").exists():
                break


def _relative_candidates(name: str) -> list[str]:
    """Return candidate relative paths, dropping a runtime prefix like `$(pwd)`, `<path>` or `/root/slime`."""
    parts = name.split("/")
    known_from = max((i + 1 for i, part in enumerate(parts) if set(part) & set("$`)>~")), default=0)
    if name.startswith("/") and not known_from:
        return ["/".join(parts[i:]) for i in range(1, len(parts) - 1)]
    return [tail] if (tail := "/".join(parts[known_from:])) else []


def locate(name: str, folders: Iterable[Path]) -> Path | None:
    """Find a file that a script references, searching `folders`, their ancestors and the working directory."""
    if name.startswith("/") and is_file(Path(name)):
        return Path(name)
    roots = [root for folder in folders for root in (folder, *folder.resolve().parents)]
    return next(
        filter(is_file, (root / tail for tail in _relative_candidates(name) for root in (*roots, Path()))),
        None,
    )


def search(name: str, folders: Sequence[Path]) -> Path | None:
    """Find a file in the repository's top few levels, since a script may be run from any directory.

    Prefer the match that shares the longest path prefix with one of `folders`. Return None if tied matches
    differ in content.
    """
    top = next((root for root in roots_of(folders) if (root / ".git").exists()), None)
    if top is None:
        return None
    below = [top]
    for folder in below:
        if len(below) < _MAX_FOLDERS and len(folder.parts) < len(top.parts) + _MAX_DEPTH:
            names = next(os.walk(folder), ("", [], []))[1]
            below += [folder / each for each in sorted(names) if not re.search(r"^[._]|venv$", each)]

    def distance(path: Path) -> tuple[int, int]:
        shared = max(len(Path(os.path.commonpath([path, each.resolve()])).parts) for each in folders)
        return -shared, len(path.parts)

    for tail in _relative_candidates(name):
        if found := [path.resolve() for folder in below if is_file(path := folder / tail)]:
            least = min(map(distance, found))
            nearest = [path for path in found if distance(path) == least]
            return nearest[0] if len({read_text(path) for path in nearest}) == 1 else None
    return None


def program_file(program: str, folders: Sequence[Path]) -> Path | None:
    """Find the source file of a Python script or module that a command runs."""
    name = program if program.lower().endswith(".py") else f"{program.replace('.', '/')}.py"
    installed = f"{name.partition('/')[0]}/{name}"  # A package inside a repository of the same name.
    return (locate(name, folders) or locate(installed, folders) or search(name, folders)) if program else None


def default_config_file(program: Path | None) -> Path | None:
    """Return the YAML config that a NeMo RL program loads without `--config`, or None if not found."""
    named = program and re.search(r"""["']configs["'],\s*["']([\w./-]+\.yaml)["']""", read_text(program))
    return path if program and named and is_file(path := program.parent / "configs" / named[1]) else None


def hydra_call(program: Path | None) -> tuple[str, str]:
    """Extract the config name and path from the `hydra.main` call in a program's source text."""
    call = program and re.search(r"(?m)^[^#\n]*hydra\.main\(([^@]*?)\bdef ", read_text(program))
    named = dict(re.findall(r"""config_(path|name) *= *["']([\w.:/-]+)["']""", call[1])) if call else {}
    return named.get("name", ""), named.get("path", "")


def config_file(
    program: Path | None, folders: Sequence[Path], name: str = "", folder: str = ""
) -> Path | None:
    """Find a program's YAML config file.

    `name` and `folder` come from the command line, and default to those in the program's `hydra.main` call.
    """
    own_name, own_folder = hydra_call(program)
    if not (name := name or own_name):
        return None
    file = name if name.endswith((".yaml", ".yml")) else f"{name}.yaml"
    if (home := folder or own_folder).startswith("pkg://"):
        folder = home = home.removeprefix("pkg://").replace(".", "/")
    if program is not None and home and is_file(path := program.parent / home / file):
        return path
    folders = [*folders, program.parent] if program else folders
    given = f"{home.rstrip('/')}/{file}" if folder or (home and not file.startswith(("/", "$"))) else file
    return locate(given, folders) or search(given, folders)

"""Finds experiment files: the examples by name, and the inputs of a generated file that has been moved.

The examples come from a source checkout, or from the copy that setup.py puts in an installed package.

A generated file uses absolute paths, which keep working if it moves alone. A header comment records its original
folder, so that the paths can be updated if the inputs move too. The comment also lists saved copies of custom
policies, to load if their source files are missing.
"""

import difflib
import json
import os
from collections.abc import Mapping
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, cast

from libra.config.install_paths import ROOT
from libra.config.reading.tree import leaves
from libra.core.errors import UserError
from libra.core.names import alternatives

_PACKAGE: Final = Path(__file__).resolve().parents[2]
_PACKAGED: Final = _PACKAGE / "_build" / "experiments"
"""The directory of bundled experiments, which exists only if the package was built as a wheel."""
EXAMPLES: Final = ROOT / "experiments"
LOCAL: Final = Path("experiments")
"""The directory, relative to the current one, for the user's experiments and copied examples."""

_COMMENT_PREFIX: Final = "# If this file is moved: "
_CODE: Final = (".py", ".pickle")


def experiments_in(folder: Path) -> dict[str, Path]:
    """Return the experiment files under `folder` by name, such as `fleet/small`.

    The config fragments in `base/` are excluded.
    """
    named = {path.relative_to(folder).with_suffix("").as_posix(): path for path in folder.rglob("*.yaml")}
    return {name: named[name] for name in sorted(named) if not name.startswith("base/")}


def _examples_in(root: Path) -> dict[str, Path]:
    """Return the experiment files in `examples/` by name.

    An example that has its own code or data is named after its folder.
    """
    files = {path.stem: path for path in (root / "examples").glob("*.yaml")}
    folders = {path.parent.name: path for path in (root / "examples").glob("*/experiment.yaml")}
    return dict(sorted((files | folders).items()))


def shipped_experiments() -> dict[str, Path]:
    """Return the experiments that come with Libra."""
    return experiments_in(EXAMPLES) | _examples_in(ROOT)


def named_experiments() -> dict[str, Path]:
    """Return all bundled and local experiments by name. Local ones shadow examples of the same name."""
    copies = {name: path for name, path in _examples_in(Path()).items() if name in _examples_in(ROOT)}
    return shipped_experiments() | copies | experiments_in(LOCAL)


def find_experiment(given: Path) -> Path:
    """Resolve a file path or an experiment name to the experiment's config file.

    Raises UserError if the name is unknown or ambiguous.
    """
    if given.suffix or given.is_absolute() or (given.exists() and not given.is_dir()):
        return given
    known = named_experiments()
    if given.is_dir() and not _matches(given.as_posix(), known):
        return given
    return select(given.as_posix(), known)


def select(name: str, known: dict[str, Path]) -> Path:
    """Look up an experiment's file by name, with or without its folder prefix.

    Raises UserError if the name is unknown or ambiguous.
    """
    found = _matches(name, known)
    if len(found) > 1:
        raise UserError(f"{name}: several experiments have this name; give one of {', '.join(found)}")
    if not found:
        close = difflib.get_close_matches(name, known, n=1, cutoff=0.8)
        hint = f"did you mean {close[0]}?" if close else alternatives(name, known)
        raise UserError(f"{name}: neither a file nor the name of an experiment; {hint}")
    return known[found[0]]


def _matches(name: str, known: dict[str, Path]) -> list[str]:
    return [name] if name in known else [each for each in known if each.endswith(f"/{name}")]


def example_hint(missing: Path) -> str:
    """Return a hint for a file-not-found error if the path matches a bundled example, or ""."""
    if copied := [name for name, path in _examples_in(ROOT).items() if path == ROOT / missing]:
        return f"; to get the example, run: libra copy {copied[0]}"
    found = _matches(missing.stem, experiments_in(EXAMPLES)) if missing.parent.name == LOCAL.name else []
    return f"; to use the example, give its name: {found[0]}" if found else ""


def outside_package(value: str, file: Path) -> str:
    """Redirect a bundled example's relative path to the current directory if the package lacks it.

    Examples refer to `../data` and `../runs`, which an installed package does not have. Other values are
    returned unchanged.
    """
    if not (value.startswith("../") and file.is_relative_to(_PACKAGED.parent)):
        return value
    target = (file.parent / value).resolve()
    if not target.is_relative_to(_PACKAGED.parent) or target.exists() or target.is_relative_to(_PACKAGED):
        return value
    return str(Path.cwd() / target.relative_to(_PACKAGED.parent))


def with_origin(text: str, folder: Path, copies: Mapping[str, str] | None = None) -> str:
    """Add a comment with its folder to a generated experiment file, so that a move can be detected.

    The comment becomes the second line. It is omitted if there are no absolute paths and no `copies`.

    Args:
        copies: For each custom policy, the file name of a saved copy to load if its source is missing.
    """
    if not copies and " /" not in text and " '/" not in text:
        return text
    first, _, rest = text.partition("\n")
    origin = {"written_in": str(folder.resolve())} | ({"copies": dict(copies)} if copies else {})
    return f"{first}\n{_COMMENT_PREFIX}{json.dumps(origin)}\n{rest}"


def relocate(tree: dict[str, Any], text: str, file: Path) -> None:
    """Update the input paths in a config that Libra generated, in place, if its file has moved.

    Args:
        text: The contents of `file`, from which `tree` was parsed.
    """
    if not text.startswith("# Written by"):
        return
    here = file.resolve().parent
    values = leaves(tree, lambda _, each: isinstance(each, dict | list))
    texts = [(path, value) for path, value in values if isinstance(value, str)]
    before, copies = _origin(text)
    for path, value in texts:
        holder: Any = tree
        for key in path[:-1]:
            holder = holder[key]
        holder[path[-1]] = _relocated(value, before, here, copies)


def _origin(text: str) -> tuple[Path | None, Mapping[str, str]]:
    """Read a generated file's original folder and saved policy copies from its header comment.

    Returns `(None, {})` if the comment is malformed or missing.
    """
    second = text.partition("\n")[2].partition("\n")[0]
    with suppress(ValueError, KeyError, TypeError):
        origin = cast(dict[str, Any], json.loads(second.removeprefix(_COMMENT_PREFIX)))
        return Path(origin["written_in"]), dict(origin.get("copies", {}))
    return None, {}


def _relocated(value: str, before: Path | None, here: Path, copies: Mapping[str, str]) -> str:
    source, colon, name = value.rpartition(":")
    file, ending = (source, colon + name) if source.endswith(_CODE) else (value, "")
    if os.path.isabs(file) and (moved := _moved_file(Path(file), before, here)):
        return f"{moved}{ending}"
    if value in copies and before != here and not _can_be_loaded(source):
        return f"{here / copies[value]}:{name}"
    return value


def _moved_file(file: Path, before: Path | None, here: Path) -> Path | None:
    """Return an input file's new path after its experiment's folder moved from `before` to `here`.

    Returns None if the file is not found there. A file outside the old folder is looked for only if its old
    path no longer exists.
    """
    is_there = os.path.exists(file)
    if before is None and file.suffix == ".pickle" and not is_there:
        before = file.parent  # Policy snapshots lie next to the experiment file.
    if before is None or before == here or (is_there and not file.is_relative_to(before)):
        return None
    moved = os.path.normpath(here / os.path.relpath(file, before))
    return Path(moved) if os.path.exists(moved) else None


def _can_be_loaded(source: str) -> bool:
    return (
        os.path.exists(source) if source.endswith(".py") else find_spec(source.partition(".")[0]) is not None
    )

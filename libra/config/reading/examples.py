"""Looks up the example experiments in `experiments/` and `examples/` by name.

They come from a source checkout, or from the copy that setup.py puts in an installed package.
"""

import difflib
from pathlib import Path
from typing import Final

from libra.config.install_paths import ROOT
from libra.core.errors import UserError
from libra.core.names import alternatives

_PACKAGE: Final = Path(__file__).resolve().parents[2]
PACKAGED: Final = _PACKAGE / "_build" / "experiments"
"""The directory of bundled experiments, which exists only if the package was built as a wheel."""
EXAMPLES: Final = ROOT / "experiments"
LOCAL: Final = Path("experiments")
"""The directory, relative to the current one, for the user's experiments and copied examples."""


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
    if not (value.startswith("../") and file.is_relative_to(PACKAGED.parent)):
        return value
    target = (file.parent / value).resolve()
    if not target.is_relative_to(PACKAGED.parent) or target.exists() or target.is_relative_to(PACKAGED):
        return value
    return str(Path.cwd() / target.relative_to(PACKAGED.parent))

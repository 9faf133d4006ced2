"""The default folder of a run or a fleet, and whether a file describes a fleet."""

from pathlib import Path

from libra.config.document import load_document
from libra.core.errors import UserError


def is_fleet_file(path: Path) -> bool:
    """Whether an experiment, by path or name, describes a fleet. False if it cannot be read."""
    try:
        return "fleet" in load_document(path).tree
    except UserError:
        return False


def default_root(name: str) -> Path:
    """The folder of a run or fleet that is given no `--out`."""
    return Path("runs") / f"{name}-real"


def fleet_root(path: Path) -> Path | None:
    """The default folder of the fleet that `path` describes; None if that is no fleet file. Raises UserError."""
    if not (path.suffix.lower() in (".yaml", ".yml") and path.is_file()):
        return None
    tree = load_document(path).tree
    return default_root(tree["name"]) if "fleet" in tree and "name" in tree else None

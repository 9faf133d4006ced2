"""Default output folders, and detection of fleet configs (several pipelines that share GPUs)."""

from pathlib import Path

from libra.config.document import load_document
from libra.core.errors import UserError


def is_fleet_file(path: Path) -> bool:
    """Return whether a config, given by path or name, is readable and has a `fleet` section."""
    try:
        return "fleet" in load_document(path).tree
    except UserError:
        return False


def default_root(name: str) -> Path:
    """Return the output folder to use if `--out` is not given."""
    return Path("runs") / f"{name}-real"


def fleet_root(path: Path) -> Path | None:
    """Return the default output folder of a fleet (multi-pipeline) config file.

    Return None if `path` is not a YAML file with `fleet` and `name` keys. Raises UserError if the file cannot
    be loaded.
    """
    if not (path.suffix.lower() in (".yaml", ".yml") and path.is_file()):
        return None
    tree = load_document(path).tree
    return default_root(tree["name"]) if "fleet" in tree and "name" in tree else None

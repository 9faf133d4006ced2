"""The location of Libra's cache of recomputable files."""

import os
from pathlib import Path


def cache_folder(name: str) -> Path:
    """Return the named subfolder of Libra's cache.

    Raises:
        RuntimeError: If no cache location is set and the user has no home directory.
    """
    if own := os.environ.get("LIBRA_CACHE_DIR"):  # noqa: TID251
        return Path(own, name)
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "libra", name)  # noqa: TID251

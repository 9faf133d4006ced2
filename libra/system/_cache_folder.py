"""Where Libra keeps what it can always compute again."""

import os
from pathlib import Path


def cache_folder(name: str) -> Path:
    """Return the user's folder for one kind of cached files. Raises RuntimeError if the user has no home."""
    if own := os.environ.get("LIBRA_CACHE_DIR"):  # noqa: TID251
        return Path(own, name)
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "libra", name)  # noqa: TID251

"""The format version check shared by all stored files (docs/reference/upgrading.md)."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from libra.core.errors import UserError

VERSION_KEY: Final = "schema_version"
OUTPUT_VERSION: Final = 1
"""The format version of the simulator's JSON outputs, such as a search's result and `sim plan --json`."""


def stored_version(content: Mapping[str, Any], place: Path | str, *, newest: int, oldest: int = 1) -> int:
    """Return the format version in a file's parsed content, defaulting to 1.

    Raises:
        UserError: If the version is not between `oldest` and `newest`. The message cites `place`, the file's
            path.
    """
    given = content.get(VERSION_KEY)
    version = 1 if given is None else given
    if type(version) is int and oldest <= version <= newest:
        return version
    supported = str(newest) if oldest == newest else f"{oldest} to {newest}"
    is_newer = type(version) is int and version > newest
    fix = "upgrade Libra" if is_newer else "open it with the version of Libra that wrote it"
    raise UserError(f"{place}: {VERSION_KEY} {given!r}, this program reads {supported}; {fix}")

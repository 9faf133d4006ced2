"""The wire format between the driver and a node's repository server: length-prefixed JSON objects."""

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from executor.tasks.repos.files import Files

DRIVER_VARIABLE: Final = "_LIBRA_PLACES_DRIVER"
"""The environment variable that gives a server the driver's address, port and connection secret."""
_LENGTH_BYTES: Final = 4


def send(writer: asyncio.StreamWriter, message: Mapping[str, Any]) -> None:
    """Send a length-prefixed JSON message, or silently drop it if the connection is closed."""
    if not writer.is_closing():
        body = json.dumps(message).encode()
        writer.write(len(body).to_bytes(_LENGTH_BYTES) + body)


async def receive(reader: asyncio.StreamReader) -> dict[str, Any] | None:
    """Return the next message, or None at the end of the connection."""
    try:
        length = int.from_bytes(await reader.readexactly(_LENGTH_BYTES))
        return json.loads(await reader.readexactly(length))
    except (OSError, asyncio.IncompleteReadError):
        return None


def plain_files(files: Files | None) -> dict[str, Any] | None:
    """Convert `Files` to a JSON-serializable dict. A folder is sent by path, so the nodes must share it."""
    if files is None:
        return None
    return {"texts": dict(files.texts), "folder": files.folder and str(files.folder.absolute())}


def files_from(plain: Mapping[str, Any] | None) -> Files | None:
    """Rebuild a `Files` object from the dict that `plain_files` produced."""
    if plain is None:
        return None
    return Files(plain["texts"], Path(plain["folder"]) if plain["folder"] else None)

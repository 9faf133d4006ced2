"""The on-disk format of saved KV cache, shared by the driver and the engines' KV connector.

A KV file is valid only once its metadata file (`Note`) exists. That records the tokens, weights, block size
and TP size, so no engine loads mismatched KV. This module does not import vLLM.
"""

import hashlib
import json
from array import array
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from libra.system import atomic

PARK: Final = "libra_park"
FETCH: Final = "libra_fetch"
VERSION: Final = "libra_weights"
"""Keys of a request's `kv_transfer_params`. The values of `PARK` and `FETCH` identify the saved KV."""


@dataclass(frozen=True, slots=True)
class Note:
    """Metadata for the KV cache that one TP rank has saved to disk.

    Attributes:
        num_tokens: The prefix length, covering whole blocks.
        num_bytes: The size of this rank's shard.
    """

    digest: str
    num_tokens: int
    num_bytes: int
    weights: int
    block_size: int
    tp: int


def digest(token_ids: Sequence[int]) -> str:
    """Return the SHA-256 hash of a token sequence."""
    return hashlib.sha256(array("q", token_ids).tobytes()).hexdigest()


def data_path(folder: Path, name: str, rank: int) -> Path:
    """Return the path of a rank's saved KV tensors."""
    return folder / f"{name}.{rank}.safetensors"


def note_path(folder: Path, name: str, rank: int) -> Path:
    """Return the path of a rank's KV metadata."""
    return folder / f"{name}.{rank}.json"


def taken_path(folder: Path, name: str) -> Path:
    """Return the file in which an engine records how many tokens of the saved KV cache it loaded."""
    return folder / f"{name}.taken"


def write_note(folder: Path, name: str, rank: int, note: Note) -> None:
    """Atomically write a rank's KV metadata, marking its data file as complete."""
    path = note_path(folder, name, rank)
    partial = path.with_suffix(".partial")
    atomic.write_file(path, json.dumps(asdict(note)), partial=partial)


def read_note(folder: Path, name: str, rank: int = 0) -> Note | None:
    """Read a rank's KV metadata, or return None if there is none."""
    try:
        found: dict[str, Any] = json.loads(note_path(folder, name, rank).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return None
    return Note(**found)


def remove(folder: Path, name: str) -> None:
    """Delete all files of the saved KV `name`."""
    for path in folder.glob(f"{name}.*"):
        path.unlink(missing_ok=True)

"""Parked KV on disk: names, notes and requests, shared by the driver and by the connector inside the engines.

Guarantees: a file of KV counts only once its note is there, and a note says of which tokens, weights, block size and
TP degree the KV is, so that nobody takes KV that is not his. No vLLM here.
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
"""Keys of a request's `kv_transfer_params`; the values of the first two are names of parked KV."""


@dataclass(frozen=True, slots=True)
class Note:
    """What one rank has parked. num_tokens: whole blocks from the start. num_bytes: of this rank."""

    digest: str
    num_tokens: int
    num_bytes: int
    weights: int
    block_size: int
    tp: int


def digest(token_ids: Sequence[int]) -> str:
    """Of a context."""
    return hashlib.sha256(array("q", token_ids).tobytes()).hexdigest()


def data_path(folder: Path, name: str, rank: int) -> Path:
    """The KV of a rank."""
    return folder / f"{name}.{rank}.safetensors"


def note_path(folder: Path, name: str, rank: int) -> Path:
    """The note of a rank."""
    return folder / f"{name}.{rank}.json"


def taken_path(folder: Path, name: str) -> Path:
    """How many tokens the target has taken."""
    return folder / f"{name}.taken"


def write_note(folder: Path, name: str, rank: int, note: Note) -> None:
    """The data is whole. Appears at once."""
    path = note_path(folder, name, rank)
    partial = path.with_suffix(".partial")
    atomic.write_file(path, json.dumps(asdict(note)), partial=partial)


def read_note(folder: Path, name: str, rank: int = 0) -> Note | None:
    """None where there is none."""
    try:
        found: dict[str, Any] = json.loads(note_path(folder, name, rank).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return None
    return Note(**found)


def remove(folder: Path, name: str) -> None:
    """All of it."""
    for path in folder.glob(f"{name}.*"):
        path.unlink(missing_ok=True)

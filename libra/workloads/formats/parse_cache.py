# pyarrow has no type stubs, so the type checker cannot infer the types of its results.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportUnknownArgumentType=false
# pyright: reportMissingTypeStubs=false
"""A disk cache of parsed logs, so that simulations, workers and commands need not parse them again.

Entries are keyed by a hash of the log files, the options, the tokenizer and the reader's source code. They
contain counts and ids, and no text except what their notes quote. A corrupt or unwritable entry only costs
time.
"""

import hashlib
import json
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import cache
from pathlib import Path
from typing import Any, Final, cast

import numpy as np
import pyarrow as pa

from libra.system import atomic
from libra.system.cache_folder import cache_folder
from libra.system.tables.table import Cells, Table
from libra.workloads.formats.tokens import load_tokenizer
from libra.workloads.formats.trace import ReadOptions, Trace

_MAX_BYTES: Final = 2**30
_DIGEST_BYTES: Final = 32
_SETTLED_NS: Final = 2 * 10**9
"""The minimum file age for memoizing its hash. A newer file may change again without its timestamp changing."""
_digests: Final[dict[Path, tuple[tuple[int, ...], str]]] = {}


def kept_trace(path: Path, files: Sequence[Path], options: ReadOptions, parse: Callable[[], Trace]) -> Trace:
    """Return the cached trace for the log files, or call `parse` and cache its result.

    Exceptions from `parse` propagate.
    """
    try:
        place = _cache_path(path, files, options)
    except (OSError, RuntimeError):  # Let the parser report the problem.
        return parse()
    with suppress(OSError, ValueError, LookupError):
        return _load(place, path)
    trace = parse()
    with suppress(OSError):
        if _cache_path(path, files, options) == place:  # A running job may have changed the files.
            _store(place, trace)
    return trace


def _cache_path(path: Path, files: Sequence[Path], options: ReadOptions) -> Path:
    # Paths are part of the key, because steps, ids and the locations in notes derive from them.
    parts = [_reader_digest(), str(path), asdict(options), _tokenizer_digest(options.tokenizer)]
    parts += [(str(file), _digest(file)) for file in files]
    name = hashlib.sha256(json.dumps(parts, default=dict).encode()).hexdigest()
    return cache_folder("dumps") / f"{name}.record"


def _digest(file: Path) -> str:
    """Return the SHA-256 of a file, memoized per process until the file's `stat` data changes."""
    status = file.stat()
    fingerprint = (status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    if file in _digests and _digests[file][0] == fingerprint:
        return _digests[file][1]
    is_settled = time.time_ns() - max(status.st_mtime_ns, status.st_ctime_ns) > _SETTLED_NS
    with file.open("rb") as opened:
        digest = hashlib.file_digest(opened, "sha256").hexdigest()
    if is_settled:
        _digests[file] = fingerprint, digest
    return digest


def _tokenizer_digest(source: str | None) -> str:
    if source is None:
        return ""
    return _digest(Path(source)) if Path(source).is_file() else _hub_digest(source)


@cache
def _hub_digest(name: str) -> str:
    return hashlib.sha256(load_tokenizer(name).to_str().encode()).hexdigest()


@cache
def _reader_digest() -> str:
    package = Path(__file__).resolve().parents[2]
    sources = [*package.glob("workloads/**/*.py"), *package.glob("system/tables/*.py")]
    return hashlib.sha256(b"".join(each.read_bytes() for each in sorted(sources))).hexdigest()


def _store(place: Path, trace: Trace) -> None:
    facts = {
        "format": trace.format,
        "notes": trace.notes,
        "warnings": trace.warnings,
        "has_batches": trace.has_batches,
        "groups": None if trace.groups is None else trace.groups.tolist(),
    }
    batch = pa.record_batch(cast(Cells, trace.table.columns).arrays, metadata={"facts": json.dumps(facts)})
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, batch.schema) as writer:
        writer.write_batch(batch)
    content = sink.getvalue().to_pybytes()
    place.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    partial = place.with_name(f".{place.name}.{os.getpid()}")  # Workers may write at the same time.
    atomic.write_file(place, hashlib.sha256(content).digest() + content, partial=partial)
    _prune(place.parent)


def _load(place: Path, path: Path) -> Trace:
    """Load a cached trace, raising `OSError` if the entry is missing and `ValueError` if it is corrupt."""
    stored = place.read_bytes()
    digest, content = stored[:_DIGEST_BYTES], stored[_DIGEST_BYTES:]
    if hashlib.sha256(content).digest() != digest:
        raise ValueError(f"{place} is damaged")
    batch = pa.ipc.open_stream(content).read_next_batch()
    facts: dict[str, Any] = json.loads(batch.schema.metadata[b"facts"])
    columns = dict(zip(batch.schema.names, batch.columns, strict=True))
    return Trace(
        facts["format"],
        "turns",
        Table(path, columns, range(1, batch.num_rows + 1), "turn"),
        tuple(facts["notes"]),
        groups_by_step=True,
        groups=None if facts["groups"] is None else np.array(facts["groups"], dtype=np.int64),
        has_batches=facts["has_batches"],
        warnings=tuple(facts["warnings"]),
    )


def _prune(folder: Path) -> None:
    """Delete the oldest cache entries until the total fits `_MAX_BYTES`, always keeping the newest."""
    records = [(each.stat(), each) for each in folder.glob("*.record")]
    records.sort(key=lambda each: each[0].st_mtime_ns, reverse=True)
    total_bytes = 0
    for number, (status, record) in enumerate(records):
        total_bytes += status.st_size
        if number and total_bytes > _MAX_BYTES:
            record.unlink(missing_ok=True)

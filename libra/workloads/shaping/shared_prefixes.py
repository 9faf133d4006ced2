# pyarrow has no type stubs, so the type checker cannot infer the types of its results.
# pyright: reportMissingTypeStubs=false, reportUnknownMemberType=false
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""Storage of the prompt prefixes shared across groups, which a run's events do not record."""

from array import array
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.parquet as pq

from libra.core.errors import UserError
from libra.workloads.table import Chunk, Prefix

PREFIXES_FILE: Final = "shared_prefixes.parquet"
_COLUMNS: Final = ("trajectory_id", "chain", "tokens")
"""The file's columns. There is one row per entry of a trajectory's `Prefix`, in order."""


class SharedPrefixes:
    """A collector of each trajectory's shared prompt prefix, for saving with the run record."""

    def __init__(self) -> None:
        self._rows = array("q")
        self._crosses_groups = False

    def add(self, chunk: Chunk) -> None:
        """Record the shared prefix of each trajectory in a chunk."""
        ids = zip(chunk.trajectory_id.tolist(), chunk.group_id.tolist(), chunk.prefix, strict=True)
        for trajectory_id, group_id, prefix in ids:
            for chain, tokens in prefix:
                self._rows.extend((trajectory_id, chain, tokens))
                self._crosses_groups |= chain != -1 - group_id

    def content(self) -> bytes | None:
        """Serialize the prefixes as Parquet, or return None if none is shared across groups."""
        if not self._crosses_groups:
            return None
        columns = {name: pa.array(self._rows[i::3], pa.int64()) for i, name in enumerate(_COLUMNS)}
        sink = pa.BufferOutputStream()
        pq.write_table(pa.table(columns), sink, compression="zstd")
        return sink.getvalue().to_pybytes()


def read_prefixes(directory: Path) -> dict[int, Prefix] | None:
    """Return a run's shared prefixes by trajectory id, or None if it did not store any.

    Raises:
        UserError: If the file is unreadable.
    """
    path = directory / PREFIXES_FILE
    if not path.is_file():
        return None
    try:
        table = pq.ParquetFile(path).read()
        columns = [table.column(name).to_pylist() for name in _COLUMNS]
    except (pa.ArrowInvalid, KeyError, OSError) as error:
        reason = str(error).splitlines()[0]
        raise UserError(f"{path}: cannot be read as a run's table ({reason}); run it again") from None
    prefixes: dict[int, Prefix] = {}
    for trajectory_id, chain, tokens in zip(*columns, strict=True):
        prefixes[trajectory_id] = (*prefixes.get(trajectory_id, ()), (chain, tokens))
    return prefixes

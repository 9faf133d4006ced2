"""The columns of the measurement tables, and a writer that loses nothing if a run is cut short.

The columns include those of `libra.cost.serving.fit`, which `sim calibrate` reads.
"""

import csv
import itertools
import shutil
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from libra.cost.serving import fit as points

GRID_COLUMNS: Final = (*points.GRID_COLUMNS, "aux2")
"""prefill: median, least and greatest time to first token. prefill_batch: until the whole batch has its first
token. decode: seconds per output token while the whole batch runs (-1: it never did), total seconds, batch."""

MIXED_COLUMNS: Final = (*points.MIXED_COLUMNS, "n", "note")
"""param: tokens of the prefill. mixed: mean step time while n prefills follow one another beside the batch."""

REQUEST_COLUMNS: Final = (
    "phase",
    "case",
    "request",
    "submit_s",
    "first_token_s",
    "last_token_s",
    "prompt_tokens",
    "cached_tokens",
    "output_tokens",
    "ended",
)
"""Every request of the run as the client saw it; times in seconds of the clock of the step log. ended: finished, or
aborted by the client."""

TRAIN_COLUMNS: Final = (
    "attention",
    "recompute",
    "logits_chunk_tokens",
    "micro_batch_size",
    "sequence_tokens",
    "micro_batches",
    "status",
    "step_s",
    "step_spread_s",
    "predicted_step_s",
    "tokens_per_s",
    "mfu",
    "predicted_mfu",
    "activations_gib",
    "predicted_activations_gib",
    "peak_gib",
    "predicted_peak_gib",
    "device_gib",
    "predicted_device_gib",
    "trainer",
    "lengths",
    "libra_speedup",
)
"""step_s: median; its spread is the slowest less the fastest. peak_gib: of all tensors; activations_gib: of those
that do not stay between steps; device_gib: in use on the GPU, with CUDA's context and the allocator's cache.
libra_speedup: in a row of the peer, the trainer's tokens/s over the peer's in the same cell."""


_ENGINE_FILES: Final = ("facts.json", "steps.*", "requests.csv", "grid.csv", "mixed.csv", "trace_*.csv")


def keep_earlier(out: Path) -> Path | None:
    """Copy the files of an earlier engine run into a new folder below `out`, and return it."""
    if not (out / "facts.json").exists():
        return None
    kept = next(path for n in itertools.count(1) if not (path := out / "earlier" / str(n)).exists())
    kept.mkdir(parents=True)
    for pattern in _ENGINE_FILES:
        for file in out.glob(pattern):
            shutil.copy2(file, kept)
    return kept


class Table:
    """A CSV file that is on disk row by row; a context manager."""

    def __init__(self, path: Path, columns: Sequence[str]) -> None:
        """Write the header; `path` is overwritten."""
        self.columns = columns
        self.num_rows = 0
        self._file = path.open("w", encoding="utf-8", newline="")
        self._rows = csv.writer(self._file, lineterminator="\n")
        self._rows.writerow(columns)
        self._file.flush()

    def add(self, *values: object) -> None:
        """Append one row; ValueError if it is not as wide as the header."""
        if len(values) != len(self.columns):
            raise ValueError(f"{len(values)} values for {len(self.columns)} columns")
        self._rows.writerow(values)
        self._file.flush()
        self.num_rows += 1

    def close(self) -> None:
        """No more rows."""
        self._file.close()

    def __enter__(self) -> Self:
        """Itself."""
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close."""
        self.close()

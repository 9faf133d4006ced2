"""Write small sample datasets in the public layouts, or build a search index for a large corpus."""

import argparse
import io
import json
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from executor.tasks.datasets import samples
from executor.tasks.datasets.corpus import read_corpus
from executor.tasks.tools.search.fts5 import build_index
from libra.core.errors import UserError
from libra.system.outputs import refuse_foreign, write_own_file

Rows = Callable[[int, int], Iterator[dict[str, Any]]]
FILES: Final[dict[str, dict[str, Rows]]] = {
    "dapo_math": {"dapo-math.parquet": samples.dapo_math_rows},
    "gsm8k": {"train.jsonl": samples.gsm8k_rows},
    "search_r1": {"train.parquet": samples.search_rows, "corpus.jsonl": samples.corpus_rows},
}
"""The files that `samples KIND` writes for each kind, with their row generators."""


def write_samples(kind: str, folder: Path, count: int, seed: int) -> list[Path]:
    """Write `count` synthetic tasks in the file format of the public dataset `kind`."""
    folder.mkdir(parents=True, exist_ok=True)
    files: dict[Path, bytes] = {}
    for name, rows in FILES[kind].items():
        path = folder / name
        if path.suffix == ".parquet":
            import pyarrow as pa
            import pyarrow.parquet as pq

            pq.write_table(pa.Table.from_pylist(list(rows(count, seed))), content := io.BytesIO())
            files[path] = content.getvalue()
        else:
            files[path] = "".join(json.dumps(row) + "\n" for row in rows(count, seed)).encode()
    refuse_foreign(files)
    for path, data in files.items():
        write_own_file(path, data)
    return list(files)


def write_index(corpus: Path, path: Path) -> Path:
    """Build a search index file from a corpus, for reuse across runs.

    Raises:
        UserError: If `path` already exists, or the corpus is empty or invalid.
    """
    if path.exists():
        raise UserError(f"{path}: already exists; remove it, or name another")
    draft = path.with_name(f"{path.name}.part")
    draft.unlink(missing_ok=True)
    try:
        with closing(build_index(read_corpus(corpus), draft)) as index:
            if index.execute("SELECT 1 FROM pages LIMIT 1").fetchone() is None:
                raise UserError(f"{corpus}: the corpus has no document; add documents or check the path")
        return draft.rename(path)
    finally:
        draft.unlink(missing_ok=True)


def main(arguments: list[str]) -> int:
    """Run the `samples` or `index` command and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m executor.tasks.datasets", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    make = commands.add_parser("samples", help="write a small synthetic data set")
    make.add_argument("kind", choices=FILES, help="the environment")
    make.add_argument("folder", type=Path, help="output folder")
    make.add_argument("--count", type=int, default=64, help="number of tasks (default: 64)")
    make.add_argument("--seed", type=int, default=0, help="random seed (default: 0)")
    index = commands.add_parser("index", help="build a search index from a corpus")
    index.add_argument("corpus", type=Path, help="documents (JSON Lines, Parquet, JSON or CSV)")
    index.add_argument("file", type=Path, help="index file to write (*.sqlite)")
    args = parser.parse_args(arguments)
    try:
        if args.command == "index":
            written = [write_index(args.corpus, args.file)]
        else:
            written = write_samples(args.kind, args.folder, args.count, args.seed)
    except UserError as error:
        parser.exit(2, f"{error}\n")
    except OSError as error:
        parser.exit(2, f"{error.filename}: {error.strerror}; name another folder\n")
    sys.stdout.write("".join(f"{path}\n" for path in written))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

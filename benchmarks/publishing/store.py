"""Writes and reads the result file of each study, and tells whether its inputs have changed since."""

import ast
import hashlib
import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from functools import cache
from pathlib import Path
from typing import Final, TypeAlias

from libra.core.errors import UserError
from libra.system.atomic import write_file

Table: TypeAlias = list[list[str]]
"""The head, and then the rows."""

ROOT: Final = Path(__file__).resolve().parents[2]
FOLDER: Final = ROOT / "benchmarks" / "results"
SIMULATOR: Final = ("libra", "sim")
"""The code that a simulated figure passes through, from the job's file to the summary and the verdict."""
_STAMP: Final = "simulator.json"
_HASHED: Final = (".py", ".yaml", ".json", ".csv")


@dataclass(frozen=True, slots=True)
class Result:
    """What one study found, with each figure as a page shows it."""

    name: str
    command: str
    hardware: str
    """A sentence that says on what the study ran, and whether that was simulated or measured."""
    inputs: dict[str, str]
    """The hash of each file and folder on which the figures depend."""
    differences: list[str] = field(default_factory=list[str])
    """A sentence for each way in which its arms differ."""
    values: dict[str, str] = field(default_factory=dict[str, str])
    tables: dict[str, Table] = field(default_factory=dict[str, Table])

    def __str__(self) -> str:
        values = [f"{key}: {value}" for key, value in self.values.items()]
        blocks = [[self.hardware, *self.differences], *map(markdown, self.tables.values()), values]
        return "\n\n".join("\n".join(lines) for lines in blocks if lines)


def markdown(table: Table) -> list[str]:
    """Return the lines of a table."""
    head, *rows = (f"| {' | '.join(cells)} |" for cells in table)
    return [head, "|---" * len(table[0]) + "|", *rows]


def publish(result: Result, folder: Path = FOLDER) -> None:
    """Replace a study's result file."""
    file = folder / f"{result.name}.json"
    write_file(file, _as_json(result))
    print(f"wrote {file}; `python -m tools.references` puts it into the manual")


def claim_folder(folder: Path, *, publishes: bool) -> None:
    """Note which simulator fills a study's folder. Raises UserError if another one's figures would be published."""
    stamp, present = folder / _STAMP, json.dumps(hashes(SIMULATOR))
    if not folder.exists() or not any(folder.iterdir()):
        folder.mkdir(parents=True, exist_ok=True)
        write_file(stamp, present)
    elif publishes and not (stamp.exists() and stamp.read_text(encoding="utf-8") == present):
        raise UserError(f"{folder}: has simulations of other code; delete it, or give another --out")


def _as_json(result: Result) -> str:
    """A table's row stays on one line, so that a diff reads like the table."""
    content = asdict(result)
    tables = [
        f'  "{name}": [\n' + ",\n".join(f"   {json.dumps(row, ensure_ascii=False)}" for row in rows) + "\n  ]"
        for name, rows in content.pop("tables").items()
    ]
    others = json.dumps(content, indent=1, ensure_ascii=False).removesuffix("\n}")
    return others + ',\n "tables": {\n' + ",\n".join(tables) + "\n }\n}\n"


def read_results(folder: Path = FOLDER) -> dict[str, Result]:
    """Return every study's result, by its name."""
    return {file.stem: Result(**json.loads(file.read_bytes())) for file in sorted(folder.glob("*.json"))}


def hashes(paths: Iterable[str], root: Path = ROOT) -> dict[str, str]:
    """Return the hash of each file or folder below `root`. Raises FileNotFoundError if one is missing."""
    return {path: _hash(root / path) for path in paths}


def changed_inputs(result: Result, root: Path = ROOT) -> list[str]:
    """Return the inputs that differ from those with which the study ran."""
    return [
        path
        for path, digest in result.inputs.items()
        if not (root / path).exists() or _hash(root / path) != digest
    ]


def _hash(path: Path) -> str:
    digest = hashlib.sha256()
    for file in _files(path):
        digest.update(file.name.encode())
        digest.update(_meaning(file.suffix, file.read_bytes()))
    return digest.hexdigest()[:12]


def _files(path: Path) -> Sequence[Path]:
    if not path.is_dir():
        return [path]
    return sorted(each for each in path.rglob("*") if each.suffix in _HASHED)


@cache
def _meaning(suffix: str, content: bytes) -> bytes:
    """Return a file's content, without the comments, docstrings and layout of Python, which change no result."""
    if suffix != ".py":
        return content
    return "\n".join(_nodes(ast.parse(content))).encode()


def _nodes(node: ast.AST) -> Iterator[str]:
    """Yield a syntax tree in words. Unlike `ast.dump`, it leaves out the empty fields that newer Pythons add."""
    match node:
        case ast.Expr(ast.Constant(str())):
            return
    yield type(node).__name__
    for name, value in ast.iter_fields(node):
        for each in value if isinstance(value, list) else [value]:
            if isinstance(each, ast.AST):
                yield from _nodes(each)
            elif each is not None:
                yield f"{name}={each!r}"
    yield ")"

"""The test runner's sections in configuration files that it shares with the project, such as `pyproject.toml`."""

import re
import tomllib
from typing import Any, Final, cast

SHARED_FILES: Final = ("pyproject.toml", "setup.cfg", "tox.ini", "entry_points.txt")

_RUNNER_HEADER: Final = re.compile(r"[\s\ufeff]*\[.*\b(?:pytest|pytest11|nosetests|tox|testenv)\b")
_RUNNER_TABLES: Final = ("tool.pytest", "tool.tox", "project.entry-points.pytest11")


def runner_sections(content: bytes) -> str:
    """Return the test runner's sections of an INI or TOML file."""
    return _split(content)[0]


def with_original_runner(name: str, edited: bytes, original: bytes) -> bytes:
    """Return an edited configuration file with the test runner's sections as in `original`.

    The result is `original` itself if a TOML file is invalid, or sets the runner's keys outside their sections.
    """
    (runner, others), kept = _split(edited), runner_sections(original)
    merged = edited if runner == kept else f"{others}\n{kept}".encode(errors="surrogateescape")
    if not name.endswith(".toml"):
        return merged
    try:
        return merged if _runner_tables(merged) == _runner_tables(original) else original
    except (ValueError, RecursionError):
        return original


def _split(content: bytes) -> tuple[str, str]:
    """Return the text of the runner's sections, and that of all others."""
    runner, others = list[str](), list[str]()
    section = others
    for line in content.decode(errors="surrogateescape").splitlines(keepends=True):
        if _RUNNER_HEADER.match(line):
            section = runner
        elif line.startswith("[") and line.partition("#")[0].partition(";")[0].rstrip().endswith("]"):
            section = others
        section.append(line)
    return "".join(runner), "".join(others)


def _runner_tables(content: bytes) -> list[Any]:
    tables = tomllib.loads(content.decode())
    return [_table_at(tables, path) for path in _RUNNER_TABLES]


def _table_at(tables: Any, path: str) -> Any:
    for key in path.split("."):
        tables = cast(dict[str, Any], tables).get(key) if isinstance(tables, dict) else None
    return tables

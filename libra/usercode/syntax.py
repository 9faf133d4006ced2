"""Parses users' source, and hashes syntax trees in the same way on every version of Python."""

import ast
import hashlib
import warnings
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, Final, cast

_IGNORED_FIELDS: Final = frozenset({"ctx", "kind"})


@contextmanager
def without_syntax_warnings() -> Generator[None]:
    """Hide the warnings of the parser and the compiler, which the user saw when Python first loaded the code."""
    with warnings.catch_warnings(action="ignore", category=SyntaxWarning):
        yield


def parsed(source: str | bytes) -> ast.Module:
    """Parse source text without repeating its warnings. Raises SyntaxError or ValueError."""
    with without_syntax_warnings():
        return ast.parse(source)


def syntax_hash(tree: ast.AST) -> str:
    """Return the SHA-256 of a syntax tree, without its positions.

    `ast.dump` and `ast.unparse` differ between versions of Python. Here, empty fields are left out, so that a
    field that a later version adds counts only in code that uses it.
    """
    digest = hashlib.sha256()
    pending: list[object] = [tree]
    while pending:
        item = pending.pop()
        if isinstance(item, ast.AST):
            fields = _fields_of(item)
            label = f"{type(item).__name__}({', '.join(fields)})"
            pending += fields.values()
        elif isinstance(item, list):
            label = f"[{len(cast(list[object], item))}]"
            pending += cast(list[object], item)
        else:
            label = literal(item)
        digest.update(f"{label}\n".encode())
    return digest.hexdigest()


def literal(value: object) -> str:
    """Return a constant's text. Unlike `repr`, this works for any integer, and with any version of Unicode."""
    return hex(value) if type(value) is int else ascii(value)


def _fields_of(node: ast.AST) -> dict[str, Any]:
    if isinstance(node, ast.Constant):
        return {"value": node.value}
    if isinstance(node, ast.JoinedStr):  # Some versions add empty strings to a format specification.
        return {"values": [each for each in node.values if getattr(each, "value", None) != ""]}
    fields = sorted(ast.iter_fields(node))
    return {name: value for name, value in fields if value and name not in _IGNORED_FIELDS}

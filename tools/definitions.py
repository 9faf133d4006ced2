"""The public definitions of the project's modules, read from the source without importing it."""

import ast
import re
from collections.abc import Mapping
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
_PACKAGES = ("libra.", "sim.", "executor.")


def members(body: list[ast.stmt]) -> dict[str, ast.stmt]:
    """Return the public definitions of a module or class by name, in order."""
    found: dict[str, ast.stmt] = {}
    for node in body:
        match node:
            case (
                ast.ClassDef(name=name)
                | ast.FunctionDef(name=name)
                | ast.AsyncFunctionDef(name=name)
                | ast.AnnAssign(target=ast.Name(id=name))
                | ast.Assign(targets=[ast.Name(id=name)])
            ) if not name.startswith("_") or name in ("__init__", "__call__"):
                found[name] = node
    return found


def _file_of(module: str) -> str:
    path = module.replace(".", "/")
    return f"{path}/__init__.py" if (ROOT / path).is_dir() else f"{path}.py"


@cache
def definitions(module: str) -> dict[str, ast.stmt]:
    """Return the public definitions of one of the project's modules, and those that it re-exports."""
    body = ast.parse((ROOT / _file_of(module)).read_bytes()).body
    body += [each for node in body if isinstance(node, ast.If) for each in node.body]  # lazy imports
    exported = {
        alias.name: definitions(node.module)[alias.name]
        for node in body
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith(_PACKAGES)
        for alias in node.names
        if alias.asname == alias.name and alias.name in definitions(node.module)
    }
    imported = {
        alias.name: node.module or ""
        for node in body
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    own = {name: _with_base(node, imported) for name, node in members(body).items()}
    return exported | own


def _with_base(node: ast.stmt, imported: Mapping[str, str]) -> ast.stmt:
    """Return a result's class with the members of its base. imported: the module of each name."""
    if not (isinstance(node, ast.ClassDef) and len(node.bases) == 1):
        return node
    name, _, argument = ast.unparse(node.bases[0]).removesuffix("]").partition("[")
    if not imported.get(name, "").startswith("sim.results."):
        return node
    source = re.sub(r"\b\w*RunT\b", argument, ast.unparse(definitions(imported[name])[name]))
    whole = ast.parse(source).body[0]
    assert isinstance(whole, ast.ClassDef)
    whole.name, whole.body = node.name, [*whole.body, *node.body]
    whole.bases = [each for each in whole.bases if not ast.unparse(each).startswith(("ABC", "Generic"))]
    return whole

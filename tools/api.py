"""Write the API page and the stub from `libra.api.PUBLIC`, and the end of interface.md: `python -m tools.api`.

Signatures are read from the source, so the page does not depend on the Python version or on a compiled build.
"""

import ast
import re
import textwrap
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path

from libra.api import PUBLIC
from tools._api_stub import stub
from tools._policy_reference import MARK, reference

ROOT = Path(__file__).resolve().parents[1]
PAGE = ROOT / "docs" / "reference" / "api.md"
STUB = ROOT / "libra" / "api" / "__init__.pyi"
POLICIES_PAGE = ROOT / "docs" / "reference" / "interface.md"
_IN_POLICIES = {"libra.core.events": "events", "libra.core.actions": "actions", "libra.core.views": "views"}
"""Modules that docs/reference/interface.md describes, with the anchor there."""
_WORKLOADS = {
    "PresetWorkload": "preset",
    "TurnTableWorkload": "turns",
    "RequestTraceWorkload": "requests",
    "RunWorkload": "run",
}
"""Classes whose fields docs/reference/configuration.md lists, with their `kind` there."""
_LAMBDA_OR_COMMA = re.compile(r"(lambda [^:]*:)|, (?=\*|\w+:)")
"""The parameters of a lambda, which stay on their line, or the comma before a parameter of the signature."""
_INTRO = """\
# Python API

<!-- Written by `python -m tools.api` from libra/api. Do not edit. -->

These names are the interface for scripts and plug-ins, and [stay compatible](upgrading.md#what-stays-compatible).
`help()` on a name shows its documentation, and the configuration reference has [the keys](configuration.md).

```python
import sim                                            # sim.run, sim.sweep, sim.compare
from libra.api import Placement, SubmitTurn           # every libra name below, with its types
```

vLLM loads two plug-ins by path: `executor.engines.vllm_plugins.worker_extension.WorkerExtension` and
`executor.engines.vllm_plugins.kv_connector`.
"""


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
    """Return the public definitions of one of the project's modules, and those that it exports from private ones."""
    body = ast.parse((ROOT / _file_of(module)).read_bytes()).body
    body += [each for node in body if isinstance(node, ast.If) for each in node.body]  # lazy imports
    exported = {
        alias.name: definitions(node.module)[alias.name]
        for node in body
        if isinstance(node, ast.ImportFrom) and node.module and "._" in node.module
        for alias in node.names
        if alias.asname == alias.name and alias.name in definitions(node.module)
    }
    imported = {
        alias.name: node.module or ""
        for node in body
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    own = {name: _with_private_base(node, imported) for name, node in members(body).items()}
    return exported | own


def _with_private_base(node: ast.stmt, imported: Mapping[str, str]) -> ast.stmt:
    """Return a result's class with the members of its private base. imported: the module of each name."""
    if not (isinstance(node, ast.ClassDef) and len(node.bases) == 1):
        return node
    name, _, argument = ast.unparse(node.bases[0]).removesuffix("]").partition("[")
    if not imported.get(name, "").startswith("sim.results._"):
        return node
    source = re.sub(r"\b\w*RunT\b", argument, ast.unparse(definitions(imported[name])[name]))
    whole = ast.parse(source).body[0]
    assert isinstance(whole, ast.ClassDef)
    whole.name, whole.body = node.name, [*whole.body, *node.body]
    whole.bases = [each for each in whole.bases if not ast.unparse(each).startswith(("ABC", "Generic"))]
    return whole


def _is_shown(decorator: ast.expr) -> bool:
    """How a call words its errors or styles its plots is no part of its signature."""
    return ast.unparse(decorator) not in ("worded_for_python()", "explains_keywords", "house_style")


def _stub(name: str, node: ast.stmt, indent: str = "") -> Iterator[str]:
    if name in _WORKLOADS:
        yield f"class {name}: ...  # Its fields are the keys of `workload` with `kind: {_WORKLOADS[name]}`."
    elif isinstance(node, ast.ClassDef):
        bases = ", ".join(map(ast.unparse, node.bases))
        own = members(node.body)
        yield f"class {name}{f'({bases})' if bases else ''}:{'' if own else ' ...'}"
        for member, child in own.items():
            yield from _stub(member, child, "    ")
        yield ""
    elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        returns = ast.unparse(node.returns) if node.returns else "None"
        if any(ast.unparse(each).endswith("property") for each in node.decorator_list):
            yield f"{indent}{name}: {returns}  # property"
        else:
            yield from (f"{indent}@{ast.unparse(each)}" for each in node.decorator_list if _is_shown(each))
            keyword = "async def" if isinstance(node, ast.AsyncFunctionDef) else "def"
            arguments = ast.unparse(node.args).replace("=", " = ")
            if len(indent + name + arguments + returns) > 90:
                each_on_a_line = _LAMBDA_OR_COMMA.sub(lambda found: found[1] or ",\n", arguments)
                arguments = f"\n{textwrap.indent(each_on_a_line, indent + '    ')},\n{indent}"
            yield f"{indent}{keyword} {name}({arguments}) -> {returns}: ..."
    else:
        line = indent + ast.unparse(node)
        yield line if indent or len(line) <= 116 else f"{name} = ..."


def page() -> str:
    """Return the text of docs/reference/api.md."""
    parts = [_INTRO]
    for topic, modules in PUBLIC.items():
        parts.append(f"## {topic}\n")
        for module, names in modules.items():
            stubs = "\n".join(
                line for name in names.split() for line in _stub(name, definitions(module)[name])
            )
            text = f"```python\n{stubs.strip()}\n```"
            if module in _IN_POLICIES:
                text = f"See [{_IN_POLICIES[module]}](interface.md#{_IN_POLICIES[module]})."
            parts.append(f"### [`{module}`](../../{_file_of(module)})\n\n{text}\n")
    return "\n".join(parts)


def policies_page() -> str:
    """Return the text of docs/reference/interface.md, with its generated part up to date."""
    written, mark, _ = POLICIES_PAGE.read_text(encoding="utf-8").partition(MARK)
    classes = [
        [node for node in definitions(module).values() if isinstance(node, ast.ClassDef)]
        for module in _IN_POLICIES
    ]
    return written + mark + reference(*classes)


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
    STUB.write_text(stub(), encoding="utf-8")
    POLICIES_PAGE.write_text(policies_page(), encoding="utf-8")

"""Writes the tables of events, actions and views in docs/reference/interface.md, from their docstrings."""

import ast
import re

from libra.core.events import LAYOUT

MARK = "<!-- The rest is written by `python -m tools.api` from docstrings. Do not edit. -->\n"
_ENTRY = re.compile(r"^    (\w+(?:, \w+)*):", re.MULTILINE)
_EVENTS = "`closes` is the number of the action that an event ends, and `view.closed` is that action."
_ACTIONS = (
    "`reason` is free text for the record. An action that starts work ends with an event, or `ActionFailed`.\n"
    f"A `train_layout` is the tuple `({', '.join(LAYOUT)})`."
)


def _meaning(node: ast.ClassDef | ast.FunctionDef) -> str:
    """Return the docstring on one line, in which each entry of a section such as `Attributes:` is a sentence."""
    text = re.sub(r"^\w+:\n", "", ast.get_docstring(node) or "", flags=re.MULTILINE)
    text = _ENTRY.sub(lambda entry: f"`{entry[1].replace(', ', '`, `')}`:", text)
    return " ".join(text.split()).replace("|", "\\|")


def _fields(node: ast.ClassDef) -> str:
    fields = [each for each in node.body if isinstance(each, ast.AnnAssign)]
    return ", ".join(
        ast.unparse(each.target) + (f"={ast.unparse(each.value)}" if each.value else "") for each in fields
    )


def _value_rows(nodes: list[ast.ClassDef]) -> list[str]:
    return [
        "| Name and fields | Meaning |",
        "|---|---|",
        *(f"| `{node.name}({_fields(node)})` | {_meaning(node)} |" for node in nodes),
    ]


def _view_rows(node: ast.ClassDef) -> list[str]:
    """Members without a docstring share the first row."""
    members: dict[str, str] = {}
    for each in node.body:
        if isinstance(each, ast.FunctionDef):
            call = "" if each.decorator_list else f"({', '.join(arg.arg for arg in each.args.args[1:])})"
            members[f"`{each.name}{call}`"] = _meaning(each)
    plain = ", ".join(name for name, meaning in members.items() if not meaning)
    rows = [f"| {name} | {meaning} |" for name, meaning in members.items() if meaning]
    return [f"| {node.name} | {_meaning(node)} |", "|---|---|", f"| {plain} | |", *rows]


def reference(events: list[ast.ClassDef], actions: list[ast.ClassDef], views: list[ast.ClassDef]) -> str:
    """Return the three sections."""
    lines = ["", "## Events", "", _EVENTS, "", *_value_rows(events)]
    lines += ["", "## Actions", "", _ACTIONS, "", *_value_rows(actions), "", "## Views"]
    for node in reversed(views):
        lines += ["", *(_view_rows(node) if node.bases else _value_rows([node]))]
    return "\n".join(lines) + "\n"

"""A config dataclass as Markdown tables. A field's description is the docstring below it."""

import ast
import dataclasses
import inspect
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache
from itertools import pairwise
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

import yaml

from libra.job.resolved import to_plain
from tools.derived_defaults import FOLLOW_THE_JOB, profile_defaults

_TYPES = {str: "text", int: "integer", float: "number", bool: "boolean", type(None): "null"}
_SOURCE_WORKLOAD = "workload.sources.ID.workload"  # It has the keys of `workload`.
_SELECTORS = ("kind", "scheduler_type")
"""A section's heading gives these fields."""
_LEAST_SHARED_ROWS = 3
"""Fewer rows are quicker to read again than to follow a link for."""
_ROW = re.compile(r"^\| `(\w+)` \|.*\n", re.MULTILINE)
_EMPTY_TABLE = re.compile(r"^\| key \|.*\n[|-]+\n\n", re.MULTILINE)


def listed(names: Iterable[str]) -> str:
    """Return the names as code, with commas between them."""
    return ", ".join(f"`{name}`" for name in names)


def table(heads: Collection[str], rows: Iterable[Iterable[str]]) -> Iterator[str]:
    """Its lines, and an empty one."""
    yield from (f"| {' | '.join(heads)} |", "|" + "---|" * len(heads))
    for cells in rows:
        yield "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"
    yield ""


def block(
    config: type[Any], path: str, remark: str = "", given: Any = None, without: Collection[str] = ()
) -> Iterator[str]:
    """A heading, the class's own sentence, a table; then the blocks inside it.

    given: the values by default, where they are not the class's own. without: fields that are set or described
    elsewhere, by their paths below this block.
    """
    hints = get_type_hints(config)
    about, meanings = " ".join((config.__doc__ or "").split()), descriptions(config)
    yield from (f"## `{path}`{remark}" if path else "## Top level", "")
    if about:
        yield from (about, "")
    rows: list[tuple[str, ...]] = []
    inner: list[str] = []
    for field in (each for each in dataclasses.fields(config) if each.name not in without):
        kind, value = hints[field.name], getattr(given, field.name, default_of(field))
        below = f"{path}.{field.name}".lstrip(".")
        is_block = dataclasses.is_dataclass(kind)
        meaning = meanings.get(field.name, "")
        is_selector = field.name in _SELECTORS and not meaning
        if not is_selector and (meaning or not is_block):  # A block has its own section.
            rows.append(
                (
                    f"`{field.name}`",
                    _type(kind),
                    "see below" if is_block else shown_default(below, value),
                    meaning,
                )
            )
        members = [
            each
            for each in (kind, *get_args(kind))
            if isinstance(each, type) and dataclasses.is_dataclass(each)
        ]
        left_out = [key.removeprefix(f"{field.name}.") for key in without if key.startswith(f"{field.name}.")]
        for member in members if below != _SOURCE_WORKLOAD else ():
            which = (
                f" (`kind: {get_args(get_type_hints(member)['kind'])[0]}`)" if len(members) > 1 else remark
            )
            inner += block(
                member,
                below + {tuple: "[]", dict: ".ID"}.get(get_origin(kind), ""),
                which,
                value if is_block else None,
                left_out,
            )
    if rows:
        yield from table(("key", "type", "default", "meaning"), rows)
    yield from inner


def shown_default(key: str, declared: Any) -> str:
    """Return the default that a job gets for a key, given the one that its class declares."""
    if key in FOLLOW_THE_JOB:
        return "[derived](defaults.md)"
    return shown(profile_defaults().get(key, declared))


def without_repeats(text: str) -> str:
    """Replace each section that equals an earlier one, and rows that an earlier one has, by a link to that one."""
    start, *sections = re.split(r"^## ", text, flags=re.MULTILINE)
    first_heading: dict[str, str] = {}
    written: dict[str, str] = {}
    parts = [start]
    for section in sections:
        heading, _, body = section.partition("\n")
        first = first_heading.setdefault(body.strip(), heading)
        if first == heading:
            body = _without_known_rows(body, written)
        else:
            body = f"\nSee {_link(first)}, which has the same keys and defaults.\n\n"
        written[heading] = body
        parts.append(f"## {heading}\n{body}")
    return "".join(parts)


def _link(heading: str) -> str:
    anchor = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
    return f"[{heading}](#{anchor})"


def _without_known_rows(body: str, written: Mapping[str, str]) -> str:
    """Leave out the rows that one earlier section has too, if they are several. written: bodies by heading."""
    rows = {row[1]: row[0] for row in _ROW.finditer(body)}
    shared = {heading: [key for key in rows if rows[key] in other] for heading, other in written.items()}
    closest = max(shared, key=lambda heading: len(shared[heading]), default="")
    keys = shared.get(closest, [])
    if len(keys) < _LEAST_SHARED_ROWS:
        return body
    for key in keys:
        body = body.replace(rows[key], "")
    body = _EMPTY_TABLE.sub("", body)
    return f"{body.rstrip()}\n\nIt also has {listed(keys)}, as in {_link(closest)}.\n\n"


def default_of(field: dataclasses.Field[Any]) -> Any:
    """`dataclasses.MISSING` where it is required."""
    return field.default if field.default_factory is dataclasses.MISSING else field.default_factory()


@cache
def descriptions(config: type[Any]) -> dict[str, str]:
    """The attribute docstrings of a class and its bases, by field name."""
    found: dict[str, str] = {}
    for each in reversed([base for base in config.__mro__[:-1] if base.__name__ != "_Order"]):
        for pair in pairwise(ast.iter_child_nodes(ast.parse(inspect.getsource(each)).body[0])):
            match pair:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                    found[name] = " ".join(text.split())
    return found


def _type(kind: Any) -> str:
    if get_origin(kind) is Literal:
        return " or ".join(f"`{value}`" for value in get_args(kind))
    if get_origin(kind) is tuple:
        return f"list of {_type(get_args(kind)[0])}"
    if get_origin(kind) is dict or dataclasses.is_dataclass(kind):
        return "block"
    if get_origin(kind) in (Union, UnionType):
        return " or ".join(dict.fromkeys(map(_type, get_args(kind))))
    return _TYPES[kind]


def shown(value: Any) -> str:
    """A default, as a file would give it; one that depends on the machine is told in words."""
    if value is dataclasses.MISSING:
        return "required"
    if value == sys.executable:
        return "the current interpreter"
    if value in ("", (), [], {}):
        return "empty"
    if isinstance(value, dict | tuple | list):
        return f"`{yaml.safe_dump(to_plain(value), default_flow_style=True, sort_keys=False, width=1000).strip()}`"
    if value is None:
        return "null"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int):
        return f"{value:_}" if value >= 1 << 20 else str(value)
    return f"{value:g}" if isinstance(value, float) else f"`{value}`"

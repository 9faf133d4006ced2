"""Finds the trainer that a fork's program imports, and what its training loop names. Nothing is executed.

The loop is the method `fit` with the methods that it calls. No condition is evaluated, so no value is read from it.
"""

import ast
import re
import warnings
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from libra._frameworks.files import is_file, read_text, roots_of
from libra._frameworks.settings import Settings
from libra.core.errors import UserError

_OTHER_WORK: Final = r"(^|_)(val|eval|test|save|load|dump)"
_MOST_FILES: Final = 10
_STEP_LOOPS: Final = 2
"""A step lies within the loops over epochs and batches."""


@dataclass(slots=True)
class Loop:
    """What a training loop does. live: the keys that it names. dead and copies stay empty.

    repeats: the place of each key that it names where it copies prompts. calls: the place of each name that is
    called. generations: the places at which one step may generate; a place in an inner loop stands twice.
    """

    live: set[str] = field(default_factory=set)
    dead: set[str] = field(default_factory=set)
    repeats: dict[str, str] = field(default_factory=dict)
    copies: dict[int, str] = field(default_factory=dict)
    calls: dict[str, str] = field(default_factory=dict)
    generations: list[str] = field(default_factory=list)


def parse_python(path: Path | None) -> ast.Module:
    """Return the syntax tree of a file; an empty one if it cannot be read."""
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(read_text(path) if path else "")
    except (UserError, SyntaxError, ValueError, RecursionError, MemoryError):
        return ast.Module([], [])


def loop_of(program: Path | None, settings: Settings) -> Loop:
    """Return what the program's training loop names; nothing if it is not found."""
    loop, conditional = Loop(), list[str]()
    keys = {key.rpartition(".")[2]: key for key in (*settings.release.base, *settings.entries)}
    added = {key for key in settings.entries.keys() - settings.asked if "." in key and settings.is_on(key)}

    def named(node: ast.AST) -> set[str]:
        return {keys[name] for name in re.findall(r"\w+", ast.unparse(node)) if name in keys}

    for place, node, outer in _training_nodes(program):
        call = ast.unparse(node.func) if isinstance(node, ast.Call) else ""
        loop.live |= named(node) if isinstance(node, ast.Attribute | ast.Constant) else set()
        if call:
            loop.calls.setdefault(call, place)
        if isinstance(node, ast.Assign) and re.search(r"\.repeat\(|\.rollout\.n\b", ast.unparse(node)):
            loop.repeats |= dict.fromkeys(named(node), place)
        if re.search(r"\..*\.generate_sequences\w*$", call):
            # A branch counts if its condition names a key that the job adds and switches on.
            is_taken = all(named(each.test) & added for each in outer if isinstance(each, ast.If))
            is_inner = sum(isinstance(each, ast.For | ast.While) for each in outer) > _STEP_LOOPS
            (loop.generations if is_taken else conditional).extend([place] * (1 + is_inner))
    loop.generations = loop.generations or conditional[:1]
    return loop


def _training_nodes(program: Path | None) -> Iterator[tuple[str, ast.AST, list[ast.AST]]]:
    """Yield each node of `fit` and of the methods that it calls, with its place and the nodes around it."""
    methods: dict[str, tuple[Path, ast.AST]] = {}
    for path in trainer_files(program):
        for owner in reversed(parse_python(path).body):  # a class comes after its base
            for each in owner.body if isinstance(owner, ast.ClassDef) else ():
                methods.setdefault(getattr(each, "name", ""), (path, each))
    first = methods.keys() & {"fit", "__init__"} if "fit" in methods else ()
    queue = [(*methods.pop(name), list[ast.AST]()) for name in sorted(first, reverse=True)]
    for path, node, outer in queue:
        yield f"{path}:{getattr(node, 'lineno', 0)}", node, outer
        queue += [(path, each, [*outer, node]) for each in ast.iter_child_nodes(node)]
        name = node.attr if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "self" else ""
        if name and name in methods and not re.search(_OTHER_WORK, name):
            queue.append((*methods.pop(name), outer))


def trainer_files(program: Path | None) -> list[Path]:
    """Return a program's file and those from which it imports a trainer, directly or through others."""
    paths = [program.resolve()] if program else []
    wanted: dict[Path, set[str]] = {}
    for path in paths:
        for node in ast.walk(parse_python(path)):
            if isinstance(node, ast.ImportFrom) and (file := _imported(node, path, wanted)):
                paths += [file] * (file not in paths and len(paths) < _MOST_FILES)
    return paths


def _imported(node: ast.ImportFrom, path: Path, wanted: dict[Path, set[str]]) -> Path | None:
    """Return the file of an import that has a trainer. wanted: the names that are taken from each file."""
    names = {
        each.name
        for each in node.names
        if re.search(r"Trainer(?!Callback|State|Control)|^\*$", each.name)
        and (path.name != "__init__.py" or {each.asname or each.name} <= {"*", *wanted.get(path, ())})
    }
    if not names or (names == {"*"} and path.name != "__init__.py"):
        return None
    name = (node.module or "").replace(".", "/")
    roots = path.parents[node.level - 1 : node.level] if node.level else roots_of([path.parent])
    homes = (root / inner for root in roots for inner in ("", name.partition("/")[0], "src"))
    files = (home / each for home in homes for each in (f"{name}.py", Path(name, "__init__.py")))
    file = next(filter(is_file, files), None)
    if file is not None:
        wanted.setdefault(file, set()).update(wanted.get(path, ()) if "*" in names else names)
    return file

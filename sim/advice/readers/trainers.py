"""Static analysis of the training loop in a fork of an RL framework.

The loop is the trainer's `fit` method and the methods it calls. Nothing is executed and no condition is
evaluated, so no values are extracted.
"""

import ast
import re
import warnings
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.frameworks.files import is_file, read_text, roots_of
from libra.frameworks.settings import Settings

_NON_TRAINING_METHODS: Final = r"(^|_)(val|eval|test|save|load|dump)"
_MAX_FILES: Final = 10
_STEP_LOOPS: Final = 2
"""The number of loops around a train step: one over epochs and one over batches."""


@dataclass(slots=True)
class Loop:
    """The config keys and calls found in a training loop's source. Locations are `file:line`.

    Attributes:
        live: The config keys that the loop references.
        dead: Unused and always empty.
        repeats: For each config key involved in duplicating prompts, where that happens.
        copies: Unused and always empty.
        calls: The location of each function's first call, by name.
        generations: The locations of a step's rollout generation calls. A call in an inner loop appears
            twice.
    """

    live: set[str] = field(default_factory=set)
    dead: set[str] = field(default_factory=set)
    repeats: dict[str, str] = field(default_factory=dict)
    copies: dict[int, str] = field(default_factory=dict)
    calls: dict[str, str] = field(default_factory=dict)
    generations: list[str] = field(default_factory=list)


def parse_python(path: Path | None) -> ast.Module:
    """Parse a Python file, returning an empty module on failure."""
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(read_text(path) if path else "")
    except (UserError, SyntaxError, ValueError, RecursionError, MemoryError):
        return ast.Module([], [])


def loop_of(program: Path | None, settings: Settings) -> Loop:
    """Find the config keys and calls in the program's training loop. The result is empty without one."""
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
            # A branch counts as taken if its condition references an unrecognized key that the job enables.
            is_taken = all(named(each.test) & added for each in outer if isinstance(each, ast.If))
            is_inner = sum(isinstance(each, ast.For | ast.While) for each in outer) > _STEP_LOOPS
            (loop.generations if is_taken else conditional).extend([place] * (1 + is_inner))
    loop.generations = loop.generations or conditional[:1]
    return loop


def _training_nodes(program: Path | None) -> Iterator[tuple[str, ast.AST, list[ast.AST]]]:
    """Yield (location, AST node, enclosing nodes) for the trainer's `fit`, `__init__` and their callees."""
    methods: dict[str, tuple[Path, ast.AST]] = {}
    for path in trainer_files(program):
        for owner in reversed(parse_python(path).body):  # Subclasses follow their bases, so overrides win.
            for each in owner.body if isinstance(owner, ast.ClassDef) else ():
                methods.setdefault(getattr(each, "name", ""), (path, each))
    first = methods.keys() & {"fit", "__init__"} if "fit" in methods else ()
    queue = [(*methods.pop(name), list[ast.AST]()) for name in sorted(first, reverse=True)]
    for path, node, outer in queue:
        yield f"{path}:{getattr(node, 'lineno', 0)}", node, outer
        queue += [(path, each, [*outer, node]) for each in ast.iter_child_nodes(node)]
        name = node.attr if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "self" else ""
        if name and name in methods and not re.search(_NON_TRAINING_METHODS, name):
            queue.append((*methods.pop(name), outer))


def trainer_files(program: Path | None) -> list[Path]:
    """Return the program's file and the files reached by following its imports of trainer classes."""
    paths = [program.resolve()] if program else []
    wanted: dict[Path, set[str]] = {}
    for path in paths:
        for node in ast.walk(parse_python(path)):
            if isinstance(node, ast.ImportFrom) and (file := _imported(node, path, wanted)):
                paths += [file] * (file not in paths and len(paths) < _MAX_FILES)
    return paths


def _imported(node: ast.ImportFrom, path: Path, wanted: dict[Path, set[str]]) -> Path | None:
    """Return the source file that a statement imports a trainer class from, or None.

    Args:
        wanted: The names imported from each file, updated in place.
    """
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

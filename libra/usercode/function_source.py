"""Finds the source text of a loaded function, and compiles that text again on any version of Python.

The text comes from a file, a notebook's cell or a `python -c` command. It counts only if it compiles to the
function's bytecode, so a file that was edited after its import is never taken for the loaded code. Only the
function's own text is kept, without its decorators and comments, because the lines around it may hold secrets.
"""

import __future__

import ast
import inspect
import io
import linecache
import sys
import tokenize
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, lru_cache
from types import CodeType, FunctionType
from typing import Any, Final, cast

from libra.core.errors import UserError
from libra.usercode.bytecode import PYTHON, behaviour_of, nested_code
from libra.usercode.syntax import parsed, syntax_hash, without_syntax_warnings

type _Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda

_PLACEHOLDER: Final = "<function>"
"""The name under which a function is compiled. Its own name would hide the global variable of that name."""
_texts: Final[dict[str, dict[tuple[str, str], None]]] = {}
"""Each text that was seen under a file name, with the name of the class around that text or ""."""


@dataclass(frozen=True, slots=True)
class FunctionSource:
    """A function's text, with what the compiler needs to know of its surroundings.

    Pickles store the fields by position.

    Attributes:
        text: The `def` statement with its original indentation, or the `lambda` expression.
        owner: The name of the innermost class around the function, or "". Private names are mangled with it.
        free: The variables that the function takes from enclosing functions.
        has_string_annotations: Whether `from __future__ import annotations` applies.
    """

    text: str
    qualname: str
    owner: str
    free: tuple[str, ...]
    has_string_annotations: bool
    file: str
    line: int

    def placed(self) -> str:
        """Return a module's text with only this function, at its original line if possible."""
        if self.text.startswith("lambda"):
            return "\n" * (self.line - 1) + f"({self.text})"
        if self.text[0].isspace():
            return "\n" * (self.line - 2) + f"if True:\n{self.text}"
        return "\n" * (self.line - 1) + self.text


@dataclass(frozen=True, slots=True)
class _Definition:
    """A function in a parsed text.

    Attributes:
        imports: The names that the text imports outside its functions and classes.
    """

    node: _Function
    text: str
    owner: str
    imports: tuple[str, ...]

    @property
    def first_line(self) -> int:
        """The line of the first decorator, at which a code object starts."""
        return min(each.lineno for each in (self.node, *getattr(self.node, "decorator_list", ())))


def source_of_function(function: FunctionType) -> FunctionSource | None:
    """Return the source of a function as it is loaded, or None if no known text compiles to its bytecode."""
    code = function.__code__
    # Code objects that differ only in their file names are equal, so the cache also needs the identity.
    return _find(code, id(code), str(function.__globals__.get("__file__", "")))


@cache
def hash_of(source: FunctionSource) -> str:
    """Hash a function's parameters and body. Its name, annotations and default values do not count."""
    return syntax_hash(_bare_function(source))


@cache
def compiled(*fields: Any) -> CodeType:
    """Compile the `FunctionSource` with these fields. Pickles refer to this function by name.

    Raises:
        UserError: If this version of Python lacks the function's syntax.
    """
    source = FunctionSource(*fields)
    keep_text(source.file, source.placed(), source.owner)
    try:
        return _compile(source, ())
    except SyntaxError as error:
        raise UserError(
            f"{source.qualname} has syntax that Python {PYTHON} lacks ({error.msg})",
            place=f"{source.file}:{error.lineno}",
            fix="rewrite that line, or use the Python that it was written for",
        ) from None


def keep_text(file: str, text: str, owner: str = "") -> None:
    """Remember a file's text, so that its functions keep their source if the file is edited later."""
    if text:
        _texts.setdefault(file, {})[text, owner] = None


@lru_cache(maxsize=8192)
def _find(code: CodeType, identity: int, module_file: str) -> FunctionSource | None:
    wanted = behaviour_of(code)
    for text, owner in _candidate_texts(code, module_file):
        definitions = _definitions_in(text, owner).get(code.co_name, [])
        for each in sorted(definitions, key=lambda each: abs(each.first_line - code.co_firstlineno)):
            with suppress(SyntaxError, tokenize.TokenError):  # It may belong to another enclosing function.
                source = _source_for(code, each)
                # Calls on a module compile differently if it is imported in the same unit. A file is one
                # unit, but IPython compiles each statement of a cell separately.
                if any(behaviour_of(_compile(source, names)) == wanted for names in (each.imports, ())):
                    return source
    return None


def _candidate_texts(code: CodeType, module_file: str) -> Iterator[tuple[str, str]]:
    """Yield (text, enclosing class) for each text that may define the code, reading files only when needed."""
    file = code.co_filename
    yield from reversed(list(_texts.get(file, ())))
    for text in _present_texts(code, module_file):
        if text and (text, "") not in _texts.get(file, ()):
            keep_text(file, text)
            yield text, ""


def _present_texts(code: CodeType, module_file: str) -> Iterator[str]:
    file = code.co_filename
    yield "".join(linecache.getlines(file))
    if of_prompt := getattr(linecache, "_getlines_from_code", None):  # Python's own prompt, since 3.13.
        yield "".join(of_prompt(code))
    if file == "<string>" and sys.argv[:1] == ["-c"] and len(sys.argv) < len(sys.orig_argv):
        yield sys.orig_argv[-len(sys.argv)]
    if file == "<timed exec>":
        yield from _bodies_of_cell_magics()
    # `linecache` may be stale, and IPython's autoreload compiles edited functions under another name.
    for path in (each for each in (file, module_file) if each.endswith(".py")):
        with suppress(OSError, SyntaxError, ValueError), tokenize.open(path) as stream:
            yield stream.read()


def _bodies_of_cell_magics() -> Iterator[str]:
    """Yield the bodies of a notebook's cells that start with a magic such as `%%time`, the newest first."""
    for cell in reversed(getattr(sys.modules["__main__"], "_ih", ())):
        if cell.startswith("get_ipython().run_cell_magic("):
            constants = (each.value for each in ast.walk(parsed(cell)) if isinstance(each, ast.Constant))
            yield from (each for each in constants if isinstance(each, str))


@lru_cache(maxsize=256)
def _definitions_in(text: str, owner: str) -> dict[str, list[_Definition]]:
    """Return the functions in a text by name, or {} if it does not parse."""
    try:
        tree = parsed(text)
    except (SyntaxError, ValueError):
        return {}
    imports = tuple(_imported_names(tree))
    found: dict[str, list[_Definition]] = {}
    pending: list[tuple[ast.AST, str]] = [(tree, owner)]
    for node, around in pending:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            name = "<lambda>" if isinstance(node, ast.Lambda) else node.name
            found.setdefault(name, []).append(_Definition(node, text, around, imports))
        inner = node.name if isinstance(node, ast.ClassDef) else around
        pending += ((child, inner) for child in ast.iter_child_nodes(node))
    return found


def _imported_names(node: ast.AST) -> Iterator[str]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.alias) and child.name != "*":
            yield child.asname or child.name.partition(".")[0]
        elif not isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef | ast.expr):
            yield from _imported_names(child)


def _source_for(code: CodeType, definition: _Definition) -> FunctionSource:
    """Return the source that `code` has if `definition` is its definition, which may have moved since."""
    node = definition.node
    if isinstance(node, ast.Lambda):
        text = _without_comments(f"({ast.get_source_segment(definition.text, node)})")[1:-1]
    else:
        whole_lines = ast.Pass(
            lineno=node.lineno, col_offset=0, end_lineno=node.end_lineno, end_col_offset=node.end_col_offset
        )
        text = _without_comments(ast.get_source_segment(definition.text, whole_lines) or "")
    return FunctionSource(
        text,
        code.co_qualname,
        definition.owner,
        code.co_freevars,
        bool(code.co_flags & __future__.annotations.compiler_flag),
        code.co_filename,
        code.co_firstlineno + node.lineno - definition.first_line,
    )


def _without_comments(text: str) -> str:
    lines = io.StringIO(text).readlines()
    with without_syntax_warnings():
        tokens = list(tokenize.generate_tokens(io.StringIO(text).readline))
    for row, column in (token.start for token in tokens if token.type == tokenize.COMMENT):
        lines[row - 1] = lines[row - 1][:column].rstrip() + "\n"
    return "".join(lines)


def _bare_function(source: FunctionSource) -> _Function:
    """Parse a function, and remove what Python evaluates when it defines one, such as default values."""
    nodes = ast.walk(parsed(source.placed()))
    node = next(
        each for each in nodes if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
    )
    node.args.defaults = []
    node.args.kw_defaults = [None] * len(node.args.kwonlyargs)
    for parameter in ast.walk(node.args):
        if isinstance(parameter, ast.arg):
            parameter.annotation = None
    if not isinstance(node, ast.Lambda):
        node.name, node.returns, node.type_params = _PLACEHOLDER, None, []
    return node


def _compile(source: FunctionSource, imports: tuple[str, ...]) -> CodeType:
    """Compile a function inside an empty class and function that stand for its surroundings. Nothing runs."""
    node = _bare_function(source)
    module = parsed(
        "".join(f"import {name}\n" for name in imports) + f"def outer({', '.join(source.free)}): pass"
    )
    statement: ast.stmt = ast.Expr(node) if isinstance(node, ast.Lambda) else node
    if source.owner:
        # Mangling ignores leading underscores, and with them the class hides no global variable.
        statement = ast.ClassDef("_" * 8 + source.owner, [], [], [statement], [], [])
    cast(ast.FunctionDef, module.body[-1]).body = [statement]
    flags = __future__.annotations.compiler_flag if source.has_string_annotations else 0
    with without_syntax_warnings():
        whole = compile(ast.fix_missing_locations(module), source.file, "exec", flags, dont_inherit=True)
    code = next(each for each in nested_code(whole) if each.co_name in (_PLACEHOLDER, "<lambda>"))
    code = _requalified(code, code.co_qualname, source.qualname)
    own_flags = code.co_flags if "<locals>" in source.qualname else code.co_flags & ~inspect.CO_NESTED
    return code.replace(co_name=source.qualname.rpartition(".")[2], co_flags=own_flags)


def _requalified(code: CodeType, old: str, new: str) -> CodeType:
    """Replace the prefix `old` in the qualified names of a function and of the functions and classes in it."""

    def renamed(value: Any) -> Any:
        if isinstance(value, CodeType):
            return _requalified(value, old, new)
        return new + value.removeprefix(old) if isinstance(value, str) and value.startswith(old) else value

    return code.replace(co_qualname=renamed(code.co_qualname), co_consts=tuple(map(renamed, code.co_consts)))


def _keep_running_script() -> None:
    file = str(getattr(sys.modules["__main__"], "__file__", ""))
    keep_text(file, "".join(linecache.getlines(file)))


_keep_running_script()  # It may be edited while it runs, before its later calls capture their code.

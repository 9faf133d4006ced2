"""Reads a function's bytecode for the names that it uses, and stores the bytecode of code without source."""

import dis
import inspect
import marshal
import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from types import CodeType
from typing import Any, Final, cast

from libra.core.errors import UserError

PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"
_ADDRESS: Final = re.compile(r" at 0x[0-9a-f]+")
_GLOBAL_LOADS: Final = frozenset({"LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"})
_CALLING_FLAGS: Final = (
    inspect.CO_VARARGS
    | inspect.CO_VARKEYWORDS
    | inspect.CO_GENERATOR
    | inspect.CO_COROUTINE
    | inspect.CO_ITERABLE_COROUTINE
    | inspect.CO_ASYNC_GENERATOR
)


@dataclass(frozen=True, slots=True)
class Usage:
    """What a function and the functions in it refer to. All is sorted, since compilers order code differently.

    Attributes:
        names: The names of all global variables, attributes and modules.
        loads: The global variables and built-ins that the code reads.
        writes: The global variables that the code assigns or deletes.
        cells: The variables of enclosing functions that the code uses. Python 3.12 also keeps those that only a
            variable's annotation names.
        texts: The string constants.
        imports: The module of each import statement, with a dot for each relative level, and the imported members.
        reads_any_global: Whether the code calls `globals`, or `eval` without globals of its own.
    """

    names: tuple[str, ...]
    loads: tuple[str, ...]
    writes: tuple[str, ...]
    cells: tuple[str, ...]
    texts: tuple[str, ...]
    imports: tuple[tuple[str, tuple[str, ...]], ...]
    reads_any_global: bool


@lru_cache(maxsize=8192)
def usage_of(function_code: CodeType) -> Usage:
    """Return the names, strings and imports in a function's code."""
    codes = list(nested_code(function_code))
    loads, writes, imports = set[str](), set[str](), set[tuple[str, tuple[str, ...]]]()
    cells = {"__class__"}  # `super()` reads it without an instruction.
    has_open_eval = False
    for instructions in map(instructions_of, codes):
        for i, each in enumerate(instructions):
            if each.opname in _GLOBAL_LOADS:
                loads.add(each.argval)
                has_open_eval |= each.argval == "eval" and not has_explicit_globals(instructions[i:])
            elif each.opname in ("STORE_GLOBAL", "DELETE_GLOBAL"):
                writes.add(each.argval)
            elif each.opname.endswith("_DEREF"):
                cells.add(each.argval)
            elif each.opname == "IMPORT_NAME":
                imports.add(import_at(instructions, i))
    return Usage(
        tuple(sorted({name for code in codes for name in code.co_names})),
        tuple(sorted(loads)),
        tuple(sorted(writes)),
        tuple(sorted(cells.intersection(function_code.co_freevars))),
        tuple(sorted({text for code in codes for text in _strings_in(code.co_consts)})),
        tuple(sorted(imports)),
        has_open_eval or "globals" in loads,
    )


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object and, recursively, all code objects nested in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


def instructions_of(code: CodeType) -> list[dis.Instruction]:
    """Return a code object's instructions, without the prefixes that extend their arguments."""
    return [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]


def import_at(instructions: list[dis.Instruction], index: int) -> tuple[str, tuple[str, ...]]:
    """Return the module and the members of the import statement whose `IMPORT_NAME` is at `index`."""
    level, members, name = (each.argval for each in instructions[index - 2 : index + 1])
    return "." * level + name, cast(tuple[str, ...], members) if isinstance(members, tuple) else ()


def has_explicit_globals(instructions: list[dis.Instruction]) -> bool:
    """Return whether an `eval` call passes its own globals: two or more arguments, and no literal None.

    Args:
        instructions: The bytecode, starting at the instruction that loads `eval`.
    """
    spans = [_span(each) for each in instructions]
    calls = (i for i, each in enumerate(instructions) if each.opname == "CALL" and spans[i][0] == spans[0][0])
    end = next(calls, 0)
    if not end or spans[0][0][1] < 0 or instructions[end].argval < 2:
        return False
    inner = [span for span in spans[1:end] if span != spans[end]]
    for each, (start, stop) in zip(instructions[1:end], spans[1:end], strict=True):
        is_nested = any(
            first <= start and stop <= last and (first, last) != (start, stop) for first, last in inner
        )
        if each.opname in ("LOAD_CONST", "LOAD_COMMON_CONSTANT") and each.argrepr == "None" and not is_nested:
            return False
    return True


def behaviour_of(code: CodeType) -> str:
    """Return a text with all that decides what code does under this Python, without its file and line numbers."""
    return repr(
        [
            (*code_fields(each), each.co_posonlyargcount, each.co_cellvars, each.co_flags & _CALLING_FLAGS)
            for each in nested_code(code)
        ]
    )


def code_fields(code: CodeType) -> tuple[object, ...]:
    """Return a code object's instructions, names, signature and constants, without the code nested in it."""
    constants: list[Any] = [
        sorted_alike(cast(frozenset[Any], each)) if isinstance(each, frozenset) else each
        for each in code.co_consts
        if not isinstance(each, CodeType)
    ]
    signature = code.co_argcount, code.co_kwonlyargcount, code.co_varnames, code.co_freevars
    return code.co_code, code.co_exceptiontable, code.co_names, signature, constants


def sorted_alike(items: Iterable[Any]) -> list[Any]:
    """Sort arbitrary objects by `repr`, ignoring addresses, so that all processes get the same order."""
    return sorted(items, key=lambda item: _ADDRESS.sub("", repr(item)))


def unmarshalled(name: str, python: str, content: bytes) -> CodeType:
    """Load the bytecode that Python version `python` wrote. Pickles refer to this function by name.

    Raises:
        UserError: If this is another version, which would load the bytecode and then crash.
    """
    if python != PYTHON:
        raise UserError(
            f"{name}: was saved as bytecode of Python {python}, because its source was not found (as after exec, "
            f"or an edit of its file), and this is Python {PYTHON}; use Python {python}, or define it in a file or "
            "a notebook's cell and run that again"
        )
    return marshal.loads(content)


def _strings_in(constants: Iterable[object]) -> Iterator[str]:
    for each in constants:
        if isinstance(each, str):
            yield each
        elif isinstance(each, tuple | frozenset):
            yield from _strings_in(cast(Iterable[object], each))


def _span(instruction: dis.Instruction) -> tuple[tuple[int, int], tuple[int, int]]:
    """Return an instruction's start and end in the source as (line, column), with -1 if unknown."""
    line, end_line, column, end_column = (
        -1 if each is None else each for each in instruction.positions or ()
    )
    return (line, column), (end_line, end_column)

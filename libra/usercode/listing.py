# pyright: standard
"""Shows the code in a snapshot as Python text, so that a person can read it after the notebook has changed.

Of the data, the text shows only numbers, booleans and None, since a string or another object may hold a secret.
"""

import dataclasses
import enum
import functools
import inspect
import textwrap
from collections.abc import Iterator, Sequence
from types import ModuleType
from typing import Any, Final

from libra.usercode.declarations import annotations_of, declaration_of
from libra.usercode.digest import Code
from libra.usercode.function_source import source_of_function
from libra.usercode.portable import MAIN, closure_of, is_importable

_HEADER: Final = """\
# The code in the snapshot beside this file, for reading. Libra loads only the snapshot, so edits here have no effect.
# Comments and most decorators are left out, and `...` stands for a value that only the snapshot has."""
_INDENT: Final = "    "
_MAX_ITEMS: Final = 16


def listing_of(copied: Sequence[Any], codes: Sequence[Code]) -> str:
    """Return the text of the user's functions and classes among `copied`, or "" if there are none."""
    scopes = {key: scope for code in codes for key, scope in code.reads.items()}
    modules = MAIN | {module.__name__ for code in codes for module in code.modules}
    unique = {id(each): each for each in copied}.values()
    classes = [each for each in unique if isinstance(each, type) and each.__module__ in modules]
    functions = [
        each for each in unique if inspect.isfunction(each) and each.__globals__.get("__name__") in modules
    ]
    methods = {id(each) for cls in classes for member in vars(cls).values() for each in _functions_of(member)}
    variables = {name: value for scope in scopes.values() for name, value in scope.items()}
    names = {id(value): name for name, value in variables.items()}
    blocks = [_function_text(each, names.get(id(each), "")) for each in functions if id(each) not in methods]
    # Each class comes after its bases, and usually after the classes that it refers to.
    blocks += map(_class_text, sorted(reversed(classes), key=lambda cls: len(cls.__mro__)))
    if not blocks:
        return ""
    shown = {id(each) for each in (*classes, *functions)}
    lines = {_variable_text(name, value) for name, value in variables.items() if id(value) not in shown}
    imports_first = sorted(lines, key=lambda line: (" = " in line, line))
    return "\n\n\n".join(["\n".join([_HEADER, *imports_first]), *dict.fromkeys(blocks)]) + "\n"


def _variable_text(name: str, value: Any) -> str:
    if isinstance(value, ModuleType):
        return f"import {value.__name__}" + f" as {name}" * (name != value.__name__)
    if inspect.isroutine(value) or isinstance(value, type):
        if is_importable(value) and value.__name__ == value.__qualname__:
            return f"from {value.__module__} import {value.__name__}" + f" as {name}" * (
                name != value.__name__
            )
        return f"{name} = ...  # {getattr(value, '__qualname__', type(value).__name__)}"
    return _assignment(name, value)


def _assignment(target: str, value: Any) -> str:
    is_short = type(value) in (tuple, list) and len(value) <= _MAX_ITEMS
    if all(map(_is_number, value if is_short else [value])):
        return f"{target} = {value!r}"
    return f"{target} = ...  # {type(value).__name__}"


def _is_number(value: Any) -> bool:
    return value is None or type(value) in (bool, float) or (type(value) is int and value.bit_length() <= 32)


def _function_text(function: Any, variable: str) -> str:
    """Return a function's source, after a comment with the variables of its closure."""
    closure = closure_of(function)
    notes = [f"# with {_assignment(name, closure[name])}" for name in closure if name != "__class__"]
    source = source_of_function(function)
    if source is None:
        return f"# {function.__qualname__} has no source, and is stored as bytecode."
    if source.text.startswith("lambda"):
        return "\n".join([*notes, f"{variable} = {source.text}" if variable else source.text])
    indent = source.text[: len(source.text) - len(source.text.lstrip())]
    return "\n".join([*notes, *(line.removeprefix(indent) for line in source.text.split("\n"))])


def _functions_of(member: Any) -> list[Any]:
    """Return the functions of a method, property or other member of a class."""
    if isinstance(member, property):
        parts = [member.fget, member.fset, member.fdel]
    elif isinstance(member, functools.cached_property):
        parts = [member.func]
    else:
        parts = [member.__func__ if isinstance(member, staticmethod | classmethod) else member]
    return list(filter(inspect.isfunction, parts))


def _class_text(cls: type[Any]) -> str:
    bases = ", ".join(base.__name__ for base in cls.__bases__ if base is not object)
    head = f"class {cls.__name__}({bases}):" if bases else f"class {cls.__name__}:"
    if generated := declaration_of(cls).dataclass:
        head = f"@dataclass{'(frozen=True)' * generated.options['frozen']}\n{head}"
    blocks = ["\n".join(_attribute_lines(cls)), *_method_texts(cls)]
    body = "\n\n".join(filter(None, blocks)) or "pass"
    return f"{head}\n{textwrap.indent(body, _INDENT)}"


def _attribute_lines(cls: type[Any]) -> Iterator[str]:
    members = declaration_of(cls).members
    values = {name: each for name, each in members.items() if name[:2] != "__" and not _functions_of(each)}
    if issubclass(cls, enum.Enum):
        values |= {name: each.value for name, each in cls.__members__.items()}
    for name, annotation in annotations_of(cls).items():
        # `Literal` and `Annotated` hold values, so only the outermost name is shown.
        target = (
            f"{name}: {annotation if isinstance(annotation, str) else getattr(annotation, '__name__', '...')}"
        )
        field = vars(cls).get("__dataclass_fields__", {}).get(name)
        value = values.pop(name, field.default if field else dataclasses.MISSING)
        if field and field.default_factory is not dataclasses.MISSING:
            yield f"{target} = ...  # from a default_factory"
        else:
            yield target if value is dataclasses.MISSING else _assignment(target, value)
    yield from (_assignment(name, value) for name, value in values.items())


def _method_texts(cls: type[Any]) -> Iterator[str]:
    for name, member in declaration_of(cls).members.items():
        decorator = "" if inspect.isfunction(member) else f"@{type(member).__name__}\n"
        for function in _functions_of(member):
            if not is_importable(function) or function.__module__ == cls.__module__:
                yield decorator + _function_text(function, name)
            elif function.__module__ not in (
                "dataclasses",
                "enum",
            ):  # Those modules add methods of their own.
                yield f"{name} = {function.__module__}.{function.__qualname__}"

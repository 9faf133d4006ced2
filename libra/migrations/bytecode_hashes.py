# pyright: standard
"""Computes the hash that releases 0.5 to 0.7 stored for the user's code, which was a hash of its bytecode.

It lets an edit show when such a run resumes under the Python that began it. The hashed bytes must not change.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType, FunctionType
from typing import Any, Final

from libra.migrations.hashes import FROM_BYTECODE, FROM_DATA, class_label, migrated_hash
from libra.usercode.bytecode import (
    PYTHON,
    code_fields,
    has_explicit_globals,
    import_at,
    instructions_of,
    nested_code,
)
from libra.usercode.digest import Walk, code_of, is_libras
from libra.usercode.portable import closure_of
from libra.usercode.values import parts_of

_GENERATED_ATTRIBUTES: Final = re.compile(
    r"_abc_\w+|__(dict|weakref|module|doc|annotat\w+|dataclass_\w+|pydantic_\w+|slots|slotnames|signature"
    r"|firstlineno|static_attributes|abstractmethods)__"
)


def earlier_hashes(root: Any) -> list[str]:
    """Return the hashes that an earlier release may have stored for a loaded object under this Python.

    Release 0.5 hashed all functions of a module that calls `eval`, even with globals of its own.
    """
    with suppress(Exception):  # No release can have stored a hash that it could not compute.
        walk = _BytecodeWalk(root, isolates_eval=True)
        digests = [walk.hexdigest()]
        if walk.has_isolated_eval:
            digests.append(_BytecodeWalk(root, isolates_eval=False).hexdigest())
        endings = [FROM_BYTECODE] if walk.has_bytecode else [FROM_BYTECODE, FROM_DATA]
        return [each + ending for ending in endings for each in digests]
    return []


def has_hash(root: Any, stored: str) -> bool:
    """Return whether a loaded object is known to have a hash that any release stored in a snapshot."""
    return stored == code_of(root).digest or migrated_hash(stored, PYTHON) in earlier_hashes(root)


class _BytecodeWalk(Walk):
    def __init__(self, root: Any, *, isolates_eval: bool) -> None:
        super().__init__(root)
        self._isolates_eval = isolates_eval
        self.has_isolated_eval = False

    def atom_text(self, item: Any) -> str:
        return repr(hex(item) if type(item) is int else item)

    def items_of(self, mapping: dict[Any, Any]) -> list[Any]:
        return list(mapping.items())

    def object_parts(self, item: Any, *, is_own: bool) -> list[Any]:
        return parts_of(item, is_own=is_own)

    def function_names(self, scope: dict[str, Any]) -> list[str]:
        return [name for name in sorted(scope) if isinstance(scope[name], FunctionType)]

    def class_parts(self, cls: type[Any]) -> list[Any]:
        if not self.is_user_module(cls.__module__):
            self.names.update(base.__name__ for base in cls.__mro__)
            return [
                "class",
                class_label(cls) if is_libras(cls.__module__) else cls.__module__,
                cls.__qualname__,
            ]
        members = (each for each in vars(cls).items() if not _GENERATED_ATTRIBUTES.fullmatch(each[0]))
        return ["class", cls.__name__, cls.__bases__, *sorted(members)]

    def function_parts(self, function: FunctionType) -> list[Any]:
        self.has_bytecode = True
        cells = list(map(closure_of(function).get, function.__code__.co_freevars))
        if not self.is_user_module(function.__globals__.get("__name__", "__main__")):
            return ["function", function.__code__.co_qualname, *cells]
        codes = list(nested_code(function.__code__))
        text = repr([code_fields(code) for code in codes])
        names = sorted({name for code in codes for name in code.co_names})
        self.names.update(names)
        self.texts.update(each for code in codes for each in _strings_of(code))
        used = [part for code in codes for part in self._used_by(code, function.__globals__, names)]
        return ["function", text, function.__defaults__, function.__kwdefaults__, vars(function), cells, used]

    def _used_by(self, code: CodeType, scope: dict[str, Any], names: list[str]) -> Iterator[Any]:
        """Yield the global variables and imported user modules, in the order of the instructions."""
        instructions = instructions_of(code)
        for i, instruction in enumerate(instructions):
            name = instruction.argval
            if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
                if name in scope and not name.startswith("__"):
                    yield from self.with_members(self.read(scope, name), names, set())
                elif name == "eval" and self._isolates_eval and has_explicit_globals(instructions[i:]):
                    self.has_isolated_eval = True
                elif name in ("globals", "eval"):
                    yield from self.dynamic_members(scope)
            elif instruction.opname == "IMPORT_NAME":
                yield from self.imported_by_statement(*import_at(instructions, i), scope, names)
        if "import_module" in names or "__import__" in names:
            for module in filter(None, (self.user_module(text, None) for text in _strings_of(code))):
                yield from self.with_members(module, names, set())


def _strings_of(code: CodeType) -> list[str]:
    return [each for each in code.co_consts if isinstance(each, str)]

"""Conversion of a tool argument that the model wrote as text to the type in the tool's JSON Schema.

The result is that of vLLM's parsers. Unlike those, this also follows a schema's `$ref` and `const`.
"""

import contextlib
import json
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

_MAX_NODES: Final = 1000
"""The most alternatives that are read of one parameter's schema, which may refer to itself."""
_COMBINATIONS: Final = ("anyOf", "oneOf", "allOf")
_ALIASES: Final = {
    **{"str": "string", "text": "string", "int": "integer", "float": "number", "double": "number"},
    **{"bool": "boolean", "dict": "object", "list": "array"},
}
_TYPE_NAMES: Final = {
    **{type(None): "null", bool: "boolean", int: "integer", float: "number"},
    **{str: "string", list: "array", dict: "object"},
}


def typed_argument(text: str, parameters: Any, name: str) -> Any:
    """Convert the argument `name` of a tool whose schema is `parameters`, which may be malformed.

    Of several allowed types, a string comes last. Text that fits none is parsed as JSON if possible, so that
    the tool can say what is wrong with it.
    """
    properties = (each.get("properties") for each in _alternatives([parameters], parameters))
    own = [each[name] for each in properties if isinstance(each, Mapping) and name in each]
    allowed = {kind for each in _alternatives(own, parameters) for kind in _types_of(each)} or {"string"}
    for kind, read in _READERS.items():
        if kind in allowed:
            with contextlib.suppress(ValueError, KeyError, RecursionError):
                return read(text)
    with contextlib.suppress(ValueError, RecursionError):
        return _json(text)
    return text


def _alternatives(schemas: list[Any], root: Any) -> Iterator[Mapping[str, Any]]:
    """Yield the schemas, and those that they combine or refer to."""
    waiting = list(schemas)
    for _ in range(_MAX_NODES):
        if not waiting:
            return
        if isinstance(schema := waiting.pop(0), Mapping):
            yield schema
            waiting += [each for key in _COMBINATIONS for each in _listed(schema.get(key))]
            if isinstance(reference := schema.get("$ref"), str) and reference.startswith("#"):
                target = root
                for key in reference.split("/")[1:]:
                    target = target.get(key) if isinstance(target, Mapping) else None
                waiting.append(target)


def _types_of(schema: Mapping[str, Any]) -> Iterator[str]:
    if schema.keys().isdisjoint(("type", "enum", "const", "$ref", *_COMBINATIONS)):
        yield "string"
    for name in _listed(schema.get("type")):
        yield _ALIASES.get(kind := str(name).strip().lower(), kind)
    for value in [*_listed(schema.get("enum")), *([schema["const"]] if "const" in schema else [])]:
        yield _TYPE_NAMES.get(type(value), "string")


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [] if value is None else [value]


def _json(text: str) -> Any:
    json.dumps(value := json.loads(text), allow_nan=False)  # JSON has no infinity and no NaN.
    return value


def _number(text: str) -> float:
    json.dumps(value := float(text), allow_nan=False)
    return int(value) if value.is_integer() else value


_READERS: Final[dict[str, Callable[[str], Any]]] = {
    "null": lambda text: {"null": None}[text.lower()],
    "integer": int,
    "number": _number,
    "boolean": lambda text: {"true": True, "1": True, "false": False, "0": False}[text.strip().lower()],
    "object": _json,
    "array": _json,
    "string": str,
}

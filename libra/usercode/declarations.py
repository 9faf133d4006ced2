# pyright: standard
"""Takes a loaded class apart into what its author declared, and builds a class from those parts.

Python and its standard library add members to dataclasses, enums, named tuples and protocols, which differ between
versions. These members are neither hashed nor stored, and the Python that builds the class generates its own. The
class statement itself is not run again, because its body may read files, or variables that have changed since.

A class is built in two steps, since its members may refer to it: first an empty class, and then its members.
Pickles refer to the functions of both steps by name.
"""

import abc
import collections
import dataclasses
import enum
import inspect
import re
import sys
import types
from dataclasses import dataclass
from types import GetSetDescriptorType, MemberDescriptorType
from typing import Any, ClassVar, Final, NamedTuple

_ADDED_BY_PYTHON: Final = re.compile(
    r"_abc_\w+|__(module|annotat\w+|classdictcell|firstlineno|static_attributes|slots|slotnames"
    r"|dataclass_fields|dataclass_params|closed|extra_items)__"
)
_ADDED_BY_ENUM: Final = re.compile(r"_(?!missing_)[^_]\w*(?<!_)_|__new__|__new_member__")
_ADDED_BY_NAMEDTUPLE: Final = frozenset(
    {"__new__", "__repr__", "__replace__", "__getnewargs__", "__match_args__", "__orig_bases__"}
    | {"_make", "_replace", "_asdict", "_fields", "_field_defaults"}
)
_DATACLASS_OPTIONS: Final = ("init", "repr", "eq", "order", "unsafe_hash", "frozen")
_FIELD_OPTIONS: Final = ("default", "default_factory", "init", "repr", "hash", "compare", "kw_only")


class Field(NamedTuple):
    """A dataclass field, whose `kind` is "field", "classvar" or "initvar", and the arguments of `field`."""

    name: str
    kind: str
    options: dict[str, Any]


class Dataclass(NamedTuple):
    """What `dataclass` needs to generate a class's methods.

    Attributes:
        fields: All fields, including inherited ones, because a base class may still be empty at that time.
        defaults: The defaults of the generated constructor by parameter, or None without such a constructor.
    """

    options: dict[str, bool]
    fields: list[Field]
    has_post_init: bool
    defaults: dict[str, Any] | None


@dataclass(frozen=True, slots=True)
class Declaration:
    """The parts of a class.

    Attributes:
        create: The function that creates the empty class from its metaclass, name, bases, names and `layout`.
        layout: What cannot be added to a class later: its slots, tuple fields or enum members.
        members: The methods and class attributes.
        enum_attributes: The attributes of each enum member, by its name.
    """

    create: Any
    layout: tuple[Any, ...]
    members: dict[str, Any]
    dataclass: Dataclass | None
    enum_attributes: dict[str, dict[str, Any]]


def declaration_of(cls: type[Any]) -> Declaration:
    """Return the parts of a class as it is loaded, including attributes that were set on it later."""
    members = {name: value for name, value in vars(cls).items() if not _is_generated(cls, name, value)}
    if issubclass(cls, enum.Enum):
        return _enum_declaration(cls, members)
    if _is_named_tuple(cls):
        own = {
            name: value
            for name, value in members.items()
            if name not in cls._fields and not (name in _ADDED_BY_NAMEDTUPLE and _is_stock(value))
        }
        layout = cls._fields, cls.__new__.__defaults__, cls._field_defaults
        return Declaration(empty_named_tuple, layout, own, None, {})
    slots = vars(cls).get("__slots__")
    names = None if slots is None else sorted([slots] if isinstance(slots, str) else slots)
    return Declaration(empty_class, (names,), members, _dataclass_of(cls), {})


def reduced_class(cls: type[Any]) -> tuple[Any, ...]:
    """Return the reduce value by which `pickle` stores a copy of a class."""
    parts = declaration_of(cls)
    bases = cls.__bases__ if parts.create is not empty_class else types.get_original_bases(cls)
    names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__}
    fields = vars(cls).get("__dataclass_fields__", {})
    state = {
        "members": parts.members,
        "annotations": annotations_of(cls),
        "dataclass": parts.dataclass,
        "field_types": {name: each.type for name, each in fields.items()},
        "enum_attributes": parts.enum_attributes,
        "virtual_subclasses": _virtual_subclasses(cls),
    }
    return parts.create, (type(cls), cls.__name__, bases, names, *parts.layout), state, None, None, fill_class


def annotations_of(owner: Any) -> dict[str, Any]:
    """Return the annotations of a class or function. One that cannot be evaluated is a forward reference."""
    try:
        return inspect.get_annotations(owner)
    except Exception:  # Since Python 3.14, an annotation is evaluated here, and may name a type-only import.
        if sys.version_info < (3, 14):
            raise
        import annotationlib

        return annotationlib.get_annotations(owner, format=annotationlib.Format.FORWARDREF)


# Taking a class apart


def _is_generated(cls: type[Any], name: str, value: Any) -> bool:
    if isinstance(value, MemberDescriptorType | GetSetDescriptorType):
        return value.__objclass__ is cls or name in ("__dict__", "__weakref__")
    if _ADDED_BY_PYTHON.fullmatch(name):
        return True
    if name == "__doc__":
        return not isinstance(value, str | None)
    if name in ("__init__", "__subclasshook__") and _module_of(value) == "typing":
        return True
    if name == "__replace__" and _module_of(value) == "dataclasses":
        return True
    return name.startswith("__") and _is_made_by_dataclass(value)


def _module_of(member: Any) -> str:
    function = getattr(member, "__func__", member)
    return function.__globals__.get("__name__", "") if inspect.isfunction(function) else ""


def _is_made_by_dataclass(member: Any) -> bool:
    if _module_of(member) in ("dataclasses", "reprlib"):  # The guard against recursion in `__repr__`.
        member = getattr(member, "__wrapped__", member)
    return inspect.isfunction(member) and member.__code__.co_qualname.startswith("__create_fn__.")


def _is_named_tuple(cls: type[Any]) -> bool:
    return issubclass(cls, tuple) and _module_of(vars(cls).get("_make")) == "collections"


def _is_stock(member: Any) -> bool:
    """Return whether a named tuple's member is data, or a method that `namedtuple` has generated."""
    module = _module_of(member)
    return module in ("", "collections") or module.startswith("namedtuple_")


def _enum_declaration(cls: Any, members: dict[str, Any]) -> Declaration:
    values = [(name, _mixin_arguments(each), each._value_) for name, each in cls.__members__.items()]
    attributes = {
        name: {
            key: value
            for key, value in vars(each).items()
            if key != "__objclass__" and not _ADDED_BY_ENUM.fullmatch(key)
        }
        for name, each in cls.__members__.items()
    }
    own = {
        name: value
        for name, value in members.items()
        if name not in cls.__members__ and not _ADDED_BY_ENUM.fullmatch(name)
    }
    return Declaration(empty_enum, (values, getattr(cls, "_boundary_", None)), own, None, attributes)


def _mixin_arguments(member: Any) -> tuple[Any, ...]:
    """Return the arguments that create an enum member's data, such as the integer of an `IntEnum`."""
    mixin = member._member_type_
    if mixin.__new__ is object.__new__:
        return ()
    return mixin.__getnewargs__(member) if hasattr(mixin, "__getnewargs__") else mixin.__reduce__(member)[1]


def _dataclass_of(cls: type[Any]) -> Dataclass | None:
    if "__dataclass_fields__" not in vars(cls):
        return None
    options = {name: getattr(cls.__dataclass_params__, name) for name in _DATACLASS_OPTIONS}
    constructor = vars(cls).get("__init__")
    return Dataclass(
        options,
        [_field_of(each) for each in cls.__dataclass_fields__.values()],
        hasattr(cls, "__post_init__"),
        _defaults_of(constructor) if _is_made_by_dataclass(constructor) else None,
    )


def _defaults_of(function: Any) -> dict[str, Any]:
    code, values = function.__code__, function.__defaults__ or ()
    names = code.co_varnames[code.co_argcount - len(values) : code.co_argcount]
    return dict(zip(names, values, strict=True)) | (function.__kwdefaults__ or {})


def _field_of(field: Any) -> Field:
    options = {name: getattr(field, name) for name in _FIELD_OPTIONS} | {"metadata": dict(field.metadata)}
    kind = field._field_type.name.rpartition("_")[2].lower()
    return Field(
        field.name, kind, {key: each for key, each in options.items() if each is not dataclasses.MISSING}
    )


def _virtual_subclasses(cls: type[Any]) -> list[type[Any]]:
    if not isinstance(cls, abc.ABCMeta):
        return []
    registered = (reference() for reference in abc._get_dump(cls)[0])  # pyright: ignore[reportAttributeAccessIssue]
    return [each for each in registered if each is not None]


# Building a class


def empty_class(metaclass: Any, name: str, bases: Any, names: dict[str, str], slots: Any) -> type[Any]:
    """Create a class without members."""
    body = names if slots is None else {**names, "__slots__": tuple(slots)}
    return types.new_class(name, bases, {"metaclass": metaclass}, lambda namespace: namespace.update(body))


def empty_named_tuple(
    metaclass: Any, name: str, bases: Any, names: dict[str, str], fields: Any, defaults: Any, by_name: Any
) -> type[Any]:
    """Create a named tuple with only its generated members."""
    cls: Any = collections.namedtuple(name, fields, rename=True)
    cls.__new__.__defaults__, cls._field_defaults = defaults, by_name
    if cls.__bases__ != bases:  # A generic named tuple.
        cls.__bases__ = bases
    for key, value in names.items():
        setattr(cls, key, value)
    return cls


def empty_enum(
    metaclass: Any, name: str, bases: Any, names: dict[str, str], values: Any, boundary: Any
) -> type[Any]:
    """Create an enum with only its members, without running any constructor of the user's."""

    def new_member(cls: Any, index: int) -> Any:
        _, arguments, value = values[index]
        member = cls._member_type_.__new__(cls, *arguments)
        member._value_ = value
        return member

    namespace = metaclass.__prepare__(name, bases)
    namespace.update(names)
    if values:  # A base class without members passes its constructors on.
        namespace.update({"__new__": new_member, "__init__": lambda *_: None})
    namespace.update({each[0]: index for index, each in enumerate(values)})
    cls = enum.EnumType.__new__(metaclass, name, bases, namespace, boundary=boundary)
    if values:
        del cls.__init__
    return cls


def fill_class(cls: Any, state: dict[str, Any]) -> None:
    """Give an empty class the members that `reduced_class` has stored."""
    members = state["members"]
    if state["dataclass"]:
        _make_dataclass(cls, state["dataclass"], state["field_types"])
    cls.__annotations__ = state["annotations"]
    for name, value in members.items():
        setattr(cls, name, value)
    for name, attributes in state["enum_attributes"].items():
        vars(cls[name]).update(attributes)
    for subclass in state["virtual_subclasses"]:
        cls.register(subclass)


def _make_dataclass(cls: Any, parts: Dataclass, field_types: dict[str, Any]) -> None:
    """Generate a dataclass's methods. The class gets the attributes that `dataclass` reads only meanwhile."""
    # `dataclass` looks up string annotations in the class's module, which this process may lack.
    marks = {"classvar": ClassVar, "initvar": dataclasses.InitVar}
    cls.__annotations__ = {each.name: marks.get(each.kind, field_types[each.name]) for each in parts.fields}
    temporary = {each.name: dataclasses.field(**each.options) for each in parts.fields}
    temporary |= {"__module__": "dataclasses", "__doc__": cls.__name__}
    temporary |= dict.fromkeys(["__post_init__"] * parts.has_post_init)
    before = dict(vars(cls))
    for name, value in temporary.items():
        setattr(cls, name, value)
    dataclass(cls, match_args=False, **parts.options)
    for name in temporary:
        if name in before:
            setattr(cls, name, before[name])
        elif name in vars(cls):
            delattr(cls, name)
    # A base class of a library may have gained fields since the class was stored.
    for name, kind in field_types.items():
        cls.__dataclass_fields__[name].type = kind
    if parts.defaults is not None:
        _restore_signature(cls.__init__, parts.defaults, cls.__dataclass_fields__)


def _restore_signature(constructor: Any, stored_defaults: dict[str, Any], fields: dict[str, Any]) -> None:
    code, defaults = constructor.__code__, _defaults_of(constructor) | stored_defaults
    parameters = code.co_varnames[1 : code.co_argcount + code.co_kwonlyargcount]
    positional, by_keyword = parameters[: code.co_argcount - 1], parameters[code.co_argcount - 1 :]
    constructor.__defaults__ = tuple(defaults[name] for name in positional if name in defaults) or None
    constructor.__kwdefaults__ = {name: defaults[name] for name in by_keyword if name in defaults} or None
    constructor.__annotations__ = {name: fields[name].type for name in parameters}

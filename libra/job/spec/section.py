"""The base class of a config section in which an unset key reads as `None`."""

import dataclasses
from collections.abc import Mapping
from copy import copy
from typing import Any, ClassVar, Final, Optional, Self, cast, get_args, get_type_hints

from libra.config.reading.tree import Document, KeyPath
from libra.config.validate import construct
from libra.core.errors import UserError, all_of

_UNSET: Final = object()


class Section[C]:
    """The keys of the config class `C` that are set, without that class's defaults and range checks.

    A subclass accepts every key of `C`, with its type there. It declares only the keys that Libra derives or
    derives others from, and these read as `None` while they are unset.

    Args:
        wider: The keys that accept more than they do in `C`, with their types.
    """

    _config: ClassVar[type[Any]]
    _never_null: ClassVar[set[str]]

    def __init_subclass__(cls, wider: Mapping[str, Any] = {}) -> None:
        (cls._config,) = get_args(cast(Any, cls).__orig_bases__[0])
        declared, types = cls.__annotations__, get_type_hints(cls._config, include_extras=True)
        cls._never_null = {name for name in declared if type(None) not in get_args(types[name])}
        cls.__annotations__ = {}
        for name in (each.name for each in dataclasses.fields(cls._config)):
            kind, unset = wider.get(name, types[name]), lambda: _UNSET
            if isinstance(declared.get(name), type):  # A nested section, which is always present.
                kind = unset = declared[name]
            elif name in declared:
                kind = Optional[kind]  # noqa: UP045 - `|` does not accept every annotation
            cls.__annotations__[name] = kind
            setattr(cls, name, dataclasses.field(default_factory=unset))
        dataclasses.dataclass(cls, eq=False, repr=False)
        for name in declared:
            setattr(cls, name, None)

    def __post_init__(self) -> None:
        for name, value in list(vars(self).items()):
            if value is _UNSET or (value is None and name in self._never_null):
                delattr(self, name)

    def copy(self) -> Self:
        """Return a copy whose keys, at any depth, can be set independently."""
        other = copy(self)
        vars(other).update((name, each.copy()) for name, each in self._sections().items())
        return other

    def built(self, document: Document, path: KeyPath) -> C:
        """Return the config class's instance, in which the keys that are still unset have its defaults.

        Args:
            path: The section's key path in `document`, for error messages.

        Raises:
            UserError: If the class's own checks fail. The error lists every nested section that fails.
        """
        values, errors = dict(vars(self)), list[UserError]()
        for name, section in self._sections().items():
            try:
                values[name] = section.built(document, (*path, name))
            except UserError as error:
                errors.append(error)
        if errors:
            raise all_of(errors)
        return construct(lambda: self._config(**values), document, path)

    def _sections(self) -> "dict[str, Section[Any]]":
        return {name: value for name, value in vars(self).items() if isinstance(value, Section)}


def default_of(config: type[Any], name: str) -> Any:
    """Return the default that a config class declares for one of its keys."""
    return config.__dataclass_fields__[name].default

"""Environments by name: the built-in ones, and anybody's own as `file.py:Class` or `package.module:Class`.

A class is found with its config: the dataclass that its constructor declares for `config`. Its fields stand beside
`kind` in the experiment.
"""

import dataclasses
from collections import UserDict
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final

from executor.tasks.environments.base import Environment, TurnRules
from libra.config.document import Document, KeyPath
from libra.config.validate import validate
from libra.core.errors import MissingFile, UserError
from libra.system._usercode.classes import load_class
from libra.system._usercode.loading import config_class, located
from libra.system._usercode.snapshot import identity, is_saved, load_saved

_OWN: Final = "file.py:Class or package.module:Class"
PLACE: Final[KeyPath] = ("workload", "environment")
"""Where an experiment names its environment."""


class _Classes(UserDict[str, Any]):
    """Classes by kind. One that is given as `module:Class` is imported when it is first asked for."""

    def __getitem__(self, kind: str) -> type[Any]:
        if isinstance(self.data[kind], str):
            self.data[kind] = resolve_name(self.data[kind])
        return self.data[kind]


BUILT_IN: Final = _Classes(
    {
        "agent": "executor.tasks._agents.environment:Agent",
        "arithmetic": "executor.tasks.builtin.arithmetic:Arithmetic",
        "cipher": "executor.tasks.builtin.cipher:Cipher",
        "code_agent": "executor.tasks.builtin.code_agent:CodeAgent",
        "compare": "executor.tasks.builtin.compare:Compare",
        "dapo_math": "executor.tasks.builtin.dapo_math:DapoMath",
        "dataset": "executor.tasks.builtin.dataset:Dataset",
        "gsm8k": "executor.tasks.builtin.gsm8k:Gsm8k",
        "lookup": "executor.tasks.builtin.lookup:Lookup",
        "r2e_gym": "executor.tasks.builtin.r2e_gym:R2EGym",
        "search_r1": "executor.tasks.builtin.search_r1:SearchR1",
    }
)


@dataclass(frozen=True, slots=True)
class EnvironmentEntry:
    """An environment's class with its validated config."""

    kind: str
    environment: type[Any]
    config: Any
    _document: Document = dataclasses.field(default_factory=Document, compare=False, repr=False)

    def make(self) -> Environment:
        """The environment. Raises UserError where its own code refuses, or has no task."""
        try:
            made: Environment = self.environment(self.config)
            num_tasks = len(made.tasks)
            _check_attributes(made)
        except MissingFile as error:
            raise self._at_its_setting(error) from None
        except UserError:
            raise
        except (Exception, SystemExit) as error:
            raise UserError(
                f"{self.kind} cannot be made: {type(error).__name__}: {error}", key=_dotted()
            ) from error
        if num_tasks == 0:
            raise UserError(f"{self.kind} has no task; give it at least one", key=_dotted())
        return made

    def _at_its_setting(self, error: MissingFile) -> UserError:
        """Return the error at the setting that names its file, if one does."""
        for name in (field.name for field in dataclasses.fields(self.config)):
            if str(getattr(self.config, name)) == error.place:
                return UserError(
                    error, place=self._document.origin((*PLACE, name)), key=f"{_dotted()}.{name}"
                )
        return error


def _check_attributes(made: Any) -> None:
    """Raise TypeError now for what would otherwise break a run."""
    if not all(hasattr(made.turn_rules, field.name) for field in dataclasses.fields(TurnRules)):
        raise TypeError(f"turn_rules must be a TurnRules, got {made.turn_rules!r:.60}")
    for index, task in enumerate(made.tasks):
        if not all(hasattr(task, name) for name in ("prompt_id", "text", "answer", "messages")):
            raise TypeError(f"tasks[{index}] must be a Task, got {task!r:.60}")


def find_environment(settings: Mapping[str, Any], document: Document | None = None) -> EnvironmentEntry:
    """The environment that `settings` names by its `kind`, with its other keys as its config.

    document: the experiment, for file and line of what is refused. Raises UserError.
    """
    document = document if document is not None else Document()
    own = dict(settings)
    kind = own.pop("kind", None)
    at = partial(UserError, place=document.origin((*PLACE, "kind")), key=f"{_dotted()}.kind")
    if not isinstance(kind, str):
        raise at(f"must name an environment; known: {', '.join(BUILT_IN)}, {_OWN}")
    kind = located(kind, document.folder_of((*PLACE, "kind")))
    try:
        environment = BUILT_IN.get(kind) or _import(kind)
        config = _config_class(environment, kind)
    except UserError as error:
        raise at(error) from error
    if kind in BUILT_IN:
        own = _with_block_defaults(config, own)
    found = validate(config, own, document, PLACE)
    return EnvironmentEntry(kind, environment, _with_files(found, document), document)


def _with_block_defaults(config: type[Any], given: dict[str, Any]) -> dict[str, Any]:
    """Keys that a block such as `sandbox` leaves out keep this environment's defaults, not those of its class."""
    filled = dict(given)
    for field in dataclasses.fields(config):
        if isinstance(given.get(field.name), dict) and callable(field.default_factory):
            block = field.default_factory()
            if dataclasses.is_dataclass(block) and not isinstance(block, type):
                filled[field.name] = dataclasses.asdict(block) | given[field.name]
    return filled


def _with_files(config: Any, document: Document, place: KeyPath = PLACE) -> Any:
    """The config with its file names as found from here; see rule 7 of `executor.tasks.environments.base`."""
    files: dict[str, Any] = {
        field.name: str(document.folder_of((*place, field.name)) / name)
        for field in dataclasses.fields(config)
        if field.name.endswith("_path")
        or (field.metadata.get("function") and ".py:" in getattr(config, field.name))
        if (name := getattr(config, field.name))
    }
    for name in (field.name for field in dataclasses.fields(config) if field.metadata.get("parts")):
        files[name] = tuple(_with_files(each, document, (*place, name)) for each in getattr(config, name))
    return dataclasses.replace(config, **files) if files else config


def _import(kind: str) -> type[Any]:
    if ":" not in kind:
        raise UserError(f"no environment {kind!r}; known: {', '.join(BUILT_IN)}, {_OWN}")
    environment = load_saved(Path(kind.rpartition(":")[0])) if is_saved(kind) else load_class(kind)
    loaded_digest(environment)
    return environment


@cache
def loaded_digest(environment: type[Any]) -> str:
    """Return the digest of the user's class as it was loaded, before any episode has changed its data."""
    return identity(environment)[0]


def _config_class(environment: type[Any], kind: str) -> type[Any]:
    if not callable(getattr(environment, "reset", None)):
        raise UserError(f"{kind}: an environment needs a method reset(self, task, rng)")
    try:
        config = config_class(environment)
    except Exception as error:  # text annotations are code
        raise UserError(f"{kind}: its constructor's annotations cannot be read ({error})") from error
    if config is None:
        raise UserError(f"{kind}: the constructor must be (self, config: <a frozen dataclass>)")
    return config


def _dotted() -> str:
    return ".".join(map(str, PLACE))

"""Digests of inputs that can change while the config does not: model files, user code and data."""

import dataclasses
import hashlib
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import date
from decimal import Decimal
from pathlib import Path, PurePath
from typing import Any, Final, Protocol, runtime_checkable

import numpy as np

from executor.tasks.environments.base import Environment, Task
from executor.tasks.environments.playback import Playback
from executor.tasks.environments.registry import BUILT_IN
from executor.trainer.models.shape import TOKENIZER_PREFIXES, small_files
from libra.usercode.sources import source_digests as code_of
from libra.workloads.table import AGENT_COLUMNS

Digests = dict[str, str | None]
"""Digests by display name, with None for a missing file."""

_BLOCK_BYTES: Final = 2**20
_MAX_BLOCKS: Final = 64
_MAX_FILES: Final = 256
_NON_INPUT_PATHS: Final = ("cwd_path", "interpreter_path")
_SCRIPT: Final = re.compile(r"[\w./-]+\.(?:py|sh|[cm]?js|ts)\b")


@runtime_checkable
class _TaskFiles(Protocol):
    """An object that contains the files with which a task starts, as inline texts and a folder."""

    texts: Mapping[str, str]
    folder: Path | None


@runtime_checkable
class _Command(Protocol):
    """The config of an environment that runs a shell command."""

    command: str
    cwd_path: str


def _digest(parts: Iterable[bytes]) -> str:
    found = hashlib.sha256()
    for part in parts:
        found.update(part)
    return found.hexdigest()[:16]


def model_files(folder: Path) -> Digests:
    """Hash a model's config, tokenizer and chat template files, to detect changes on resume.

    Only files that checkpoints also store are included.
    """
    found: Digests = {}
    for name in small_files(folder):
        path = folder / name
        if name.startswith(TOKENIZER_PREFIXES):
            found[name] = _digest([path.read_bytes()])
        elif name == "config.json":
            found[name] = _digest(
                [_as_json(_fields(path) | {"transformers_version": "", "_name_or_path": ""})]
            )
        elif name == "generation_config.json" and (stops := _fields(path).get("eos_token_id")) is not None:
            found[name] = _digest([_as_json(stops)])
    return found


def _fields(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes()))
    except (ValueError, TypeError):  # The model loader reports this error.
        return {}


def task_details(environment: Environment, tasks: Sequence[Task]) -> str:
    """Hash the tasks' data besides prompts and answers, such as extra columns, tools and test cases."""
    if isinstance(environment, Playback):
        chunks = map(_to_jsonable, {id(t.meta["chunk"]): t.meta["chunk"] for t in tasks}.values())
        # A column that the workload lacks must not change the hash that a run has stored.
        known = (
            {k: v for k, v in each.items() if v is not None or k not in AGENT_COLUMNS} for each in chunks
        )
        return _digest(map(_as_json, known))
    hidden = getattr(environment, "_programs", None) or getattr(environment, "_repairs", None)
    hidden = hidden if _is_built_in(environment) else None
    return _digest(
        _as_json(
            [
                getattr(task, "meta", None),
                getattr(task, "tools", None),
                [getattr(each, "extra", None) for each in task.messages],
                hidden and hidden[task.prompt_id],
            ]
        )
        for task in tasks
    )


def _as_json(value: Any) -> bytes:
    try:
        return json.dumps(value, sort_keys=True, default=_to_jsonable).encode()
    except (TypeError, ValueError, RecursionError):  # User objects may have cycles or non-JSON keys.
        return type(value).__name__.encode()


def _to_jsonable(value: Any) -> Any:
    """Convert a value to a JSON-serializable form for hashing.

    Unknown types become their class name, because their text may contain a memory address.
    """
    if isinstance(value, _TaskFiles):
        return [value.texts, value.folder and _content_digest(value.folder)]
    if dataclasses.is_dataclass(value):
        return {each.name: getattr(value, each.name, None) for each in dataclasses.fields(value)}
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    if isinstance(value, set | frozenset):
        return sorted(_as_json(each).decode() for each in value)
    if isinstance(value, Mapping):
        return dict(value)
    return str(value) if isinstance(value, bytes | date | Decimal | PurePath) else type(value).__name__


def environment_files(environment: Environment, config: Any) -> Digests:
    """Hash the files that an environment's config refers to in its `*_path` keys.

    For a built-in environment, skip the working directory, the interpreter and the data file, whose tasks are
    hashed instead.
    """
    is_built_in = _is_built_in(environment)
    return {
        f"the content of workload.environment.{name}": _content_digest(Path(value))
        for name in (each.name for each in dataclasses.fields(config))
        if name.endswith("_path") and (value := getattr(config, name))
        if not (is_built_in and name in ("data_path", *_NON_INPUT_PATHS))
    }


def _content_digest(path: Path) -> str | None:
    """Hash a file, or up to `_MAX_FILES` files directly in a folder. Return None if unreadable.

    Of a large file, only evenly spaced blocks are read.
    """
    try:
        files = sorted(filter(Path.is_file, path.glob("[!.]*"))) if path.is_dir() else [path]
        if not all(map(Path.is_file, files)):
            return None
        return _digest(block for file in files[:_MAX_FILES] for block in _blocks(file))
    except OSError:
        return None


def _blocks(path: Path) -> Iterator[bytes]:
    size = path.stat().st_size
    yield str(size).encode()
    with path.open("rb") as file:
        for start in range(0, size, max(_BLOCK_BYTES, size // _MAX_BLOCKS)):
            file.seek(start)
            yield file.read(_BLOCK_BYTES)


def environment_code(kind: str, config: Any) -> Digests:
    """Hash the code of a custom environment, or of a built-in one's agent and reward functions."""
    if kind not in BUILT_IN:
        return code_of([kind])
    names = [getattr(config, name, "") for name in ("function", "reward_function")]
    names += [part.function for part in getattr(config, "rewards", ())]
    if not isinstance(config, _Command):
        return code_of(names)
    folder = Path(config.cwd_path).resolve()
    scripts = [folder / each for each in _SCRIPT.findall(config.command)]
    names += [f"{each}:" for each in re.findall(r"-m\s+([\w.]+)", config.command)]
    names += [f"{each}:" for each in scripts if each.suffix == ".py"]
    others = {f"the code in {each.name}": _content_digest(each) for each in scripts if each.suffix != ".py"}
    return code_of(names, folder) | others


def _is_built_in(environment: Environment) -> bool:
    # The environment's class is already loaded. `BUILT_IN.values()` would import all the others.
    return type(environment) in BUILT_IN.data.values()

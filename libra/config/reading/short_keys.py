"""Expands the shorthand keys `model`, `data` and `reward`, and workloads that are given as just a path.

For a job with several data sources (`workload.kind: mix`), it also extracts a config for each data source.
"""

import os
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, cast

from libra.config.reading.tree import Document, KeyPath, Origin, copied, dotted
from libra.core.errors import UserError
from libra.migrations.tree import value_of
from libra.system.attempts import ATTEMPTS

_TASKS: Final = "workload.environment"
_KEYS: Final = {
    "model": ("executor.model_path", "HuggingFaceTB/SmolLM2-135M-Instruct"),
    "data": (f"{_TASKS}.data_path", "train.jsonl"),
    "reward": (f"{_TASKS}.reward_function", "reward.py:score"),
}
"""The full key path and an example value for each shorthand key."""
_A_TABLE: Final = Origin("what workload.path holds")
"""The origin that marks a workload's `kind` as inferred from its path."""
_REWARDS_KEY: Final = f"{_TASKS}.rewards"


def is_record(path: Path) -> bool:
    """Return whether the path is a run's record, or a training job's folder of such records."""
    try:
        return (path / "events.parquet").is_file() or (path / ATTEMPTS).is_dir()
    except OSError:
        return False


def _is_folder(folder: Path, name: str) -> bool:
    return bool(name) and os.path.isdir(folder / name)


def _expand_table(document: Document) -> None:
    """Infer the `kind` (`turns` or `run`) of a workload that is given by its path, in place.

    The workload may be a bare path, or a mapping with `path` and no `kind`.
    """
    for key in (key + inner for key in workload_keys(document) for inner in ("", ".simulated")):
        value = value_of(document.tree, key)
        folder = document.folder_of((*key.split("."), "path"))  # This also works for a bare path.
        if isinstance(value, str) and ("." in value or "/" in value or _is_folder(folder, value)):
            document.replace(key, {"path": value}, document.origin(tuple(key.split("."))))
        workload = _section(document, key)
        # An override may have replaced the path from which the kind was inferred.
        is_stated = "kind" in workload and document.origin((*key.split("."), "kind")) != _A_TABLE
        if "path" in workload and not is_stated:
            document.replace(
                f"{key}.kind", "run" if is_record(folder / str(workload["path"])) else "turns", _A_TABLE
            )


def _expand_source_slots(document: Document) -> None:
    """Move each data source's concurrency limits (`slots`) into that source's `workload` section."""
    for place in source_places(document).values():
        source = _section(document, dotted(place[:-1]))
        if isinstance(source.get("slots"), dict) and isinstance(source.get("workload"), dict):
            for name, value in source.pop("slots").items():
                origin = document.origin((*place[:-1], "slots", name))
                document.replace(dotted((*place, "slots", name)), value, origin)
                document.origins.setdefault((*place, "slots"), origin)


def expand_short_keys(document: Document) -> None:
    """Replace the shorthand keys `model`, `data` and `reward` with their full keys, in place.

    Shorthand keys override values from a base config. In a simulation-only config, `model` stays in place for
    validation to reject, because the user may have meant `model_arch_config`.

    Raises:
        UserError: If a shorthand key is malformed, or the same file also sets its full key.
    """
    _expand_table(document)
    _expand_source_slots(document)
    tree = document.tree
    if not (
        "data" in tree or "reward" in tree or names_task(document) or "kind" in _section(document, _TASKS)
    ):
        return
    for short, (key, example) in _KEYS.items():
        if short not in tree:
            continue
        origin, value = document.origin((short,)), tree.pop(short)
        full_keys = (key, _REWARDS_KEY) if short == "reward" else (key,)
        for full_key in full_keys:
            section, _, name = full_key.rpartition(".")
            other = document.origin(tuple(full_key.split(".")))
            is_same_file = origin.file is not None and other.file == origin.file
            if name in _section(document, section) and is_same_file:
                raise UserError(
                    f"stands for {full_key}, which {other} gives too; give it once", place=origin, key=short
                )
            _section(document, section).pop(name, None)
        if short == "reward" and value and isinstance(value, list | dict):
            listed = cast(Any, value)
            weights: Any = listed.items() if isinstance(value, dict) else [(each, 1.0) for each in listed]
            key, value = _REWARDS_KEY, [{"function": each, "weight": weight} for each, weight in weights]
        elif not (value and isinstance(value, str)):
            raise UserError(
                f"must be text, not {value!r:.40}; for example {short}: {example}", place=origin, key=short
            )
        document.replace(key, value, origin)
        if short != "model":
            for section, kind in (("workload", "environment"), (_TASKS, "dataset")):
                if "kind" not in _section(document, section):
                    document.replace(f"{section}.kind", kind, origin)


def names_task(document: Document) -> bool:
    """Return whether any of the job's workloads runs real tasks (`kind: environment`)."""
    return any(_section(document, key).get("kind") == "environment" for key in workload_keys(document))


def short_key_errors(document: Document) -> list[UserError]:
    """Return an error for each missing `model`, `data` or `reward` key, if the job trains on a dataset."""
    tasks = _section(document, _TASKS)
    return [
        UserError(f"is required, for example {short}: {example}", place=document.source, key=short)
        for short, (key, example) in _KEYS.items()
        if tasks.get("kind") == "dataset"
        and not value_of(document.tree, key)
        and not (short == "reward" and tasks.get("rewards"))
    ]


def _section(document: Document, key: str) -> dict[str, Any]:
    node = value_of(document.tree, key)
    return cast(dict[str, Any], node) if isinstance(node, dict) else {}


def source_places(document: Document) -> dict[str, KeyPath]:
    """Return the key path of each data source's workload by name, or {} unless the workload's kind is `mix`."""
    mix = document.section(("workload",)).tree
    sources: Any = mix.get("sources")
    if mix.get("kind") != "mix" or not isinstance(sources, dict):
        return {}
    named = cast(dict[Any, Any], sources).items()
    return {
        name: ("workload", "sources", name, "workload")
        for name, each in named
        if isinstance(each, dict) and isinstance(name, str) and name and "." not in name
    }


def workload_keys(document: Document) -> list[str]:
    """Return the dotted key of each data source's workload, or `["workload"]` for a job with one workload."""
    return [dotted(place) for place in source_places(document).values()] or ["workload"]


def source_document(document: Document, name: str) -> Document:
    """Return a copy of the config with the data source `name` as its only workload, keeping value origins."""
    place = source_places(document)[name]
    own = document.section(place)
    origins = {path: origin for path, origin in document.origins.items() if path[:1] != ("workload",)}
    origins |= {("workload", *path): origin for path, origin in own.origins.items()}
    origins["workload",] = document.origin(place)
    return replace(document, tree=copied(document.tree) | {"workload": own.tree}, origins=origins)


def take_back(document: Document, name: str, own: Document) -> None:
    """Write the workload of `own`, a modified `source_document`, back to the data source `name` in `document`."""
    place = source_places(document)[name]
    document.tree["workload"]["sources"][name]["workload"] = own.tree["workload"]
    document.origins |= {
        (*place, *path[1:]): each for path, each in own.origins.items() if path[0] == "workload"
    }

"""Expands the three keys of the smallest job, `model`, `data` and `reward`, into the keys that they stand for.

A workload may likewise be the path of a table or a record.
"""

import os
from pathlib import Path
from typing import Any, Final, cast

from libra.config._reading.origin import Origin
from libra.config._reading.tree import Document
from libra.core.errors import UserError
from libra.system.attempts import ATTEMPTS

_TASKS: Final = "workload.environment"
_KEYS: Final = {
    "model": ("executor.model_path", "HuggingFaceTB/SmolLM2-135M-Instruct"),
    "data": (f"{_TASKS}.data_path", "train.jsonl"),
    "reward": (f"{_TASKS}.reward_function", "reward.py:score"),
}
"""What each stands for, and an example."""
A_TABLE: Final = Origin("what workload.path holds")
"""The origin of the `kind` of a workload that names only its table or record."""
_SEVERAL: Final = f"{_TASKS}.rewards"


def is_record(path: Path) -> bool:
    """Return whether the path is a run's record, or a folder of attempts."""
    try:
        return (path / "events.parquet").is_file() or (path / ATTEMPTS).is_dir()
    except OSError:
        return False


def _is_folder(folder: Path, name: str) -> bool:
    return bool(name) and os.path.isdir(folder / name)


def expand_table(document: Document) -> None:
    """Give a workload that is only a path, or has a `path` and no `kind`, the kind `turns` or `run`, in place."""
    for key in ("workload", "workload.simulated"):
        section, _, name = key.rpartition(".")
        value = (_section(document, section) if section else document.tree).get(name)
        folder = document.folder_of((*key.split("."), "path"))  # of a bare path too
        if isinstance(value, str) and ("." in value or "/" in value or _is_folder(folder, value)):
            document.replace(key, {"path": value}, document.origin(tuple(key.split("."))))
        workload = _section(document, key)
        # An override may have replaced the path from which the kind was taken.
        is_stated = "kind" in workload and document.origin((*key.split("."), "kind")) != A_TABLE
        if "path" in workload and not is_stated:
            document.replace(
                f"{key}.kind", "run" if is_record(folder / str(workload["path"])) else "turns", A_TABLE
            )


def expand_short_keys(document: Document) -> None:
    """Replace the short keys in place. They override a base file. Raises UserError.

    Without real tasks, `model` is left for validation to explain: it may mean the model to price.
    """
    expand_table(document)
    tree = document.tree
    has_tasks = _section(document, "workload").get("kind") == "environment" or "kind" in _section(
        document, _TASKS
    )
    if not ("data" in tree or "reward" in tree or has_tasks):
        return
    for short, (key, example) in _KEYS.items():
        if short not in tree:
            continue
        origin, value = document.origin((short,)), tree.pop(short)
        rivals = (key, _SEVERAL) if short == "reward" else (key,)
        for rival in rivals:
            section, _, name = rival.rpartition(".")
            other = document.origin(tuple(rival.split(".")))
            is_same_file = origin.file is not None and other.file == origin.file
            if name in _section(document, section) and is_same_file:
                raise UserError(
                    f"stands for {rival}, which {other} gives too; give it once", place=origin, key=short
                )
            _section(document, section).pop(name, None)
        if short == "reward" and value and isinstance(value, list | dict):
            listed = cast(Any, value)
            weights: Any = listed.items() if isinstance(value, dict) else [(each, 1.0) for each in listed]
            key, value = _SEVERAL, [{"function": each, "weight": weight} for each, weight in weights]
        elif not (value and isinstance(value, str)):
            raise UserError(
                f"must be text, not {value!r:.40}; for example {short}: {example}", place=origin, key=short
            )
        document.replace(key, value, origin)
        if short != "model":
            for section, kind in (("workload", "environment"), (_TASKS, "dataset")):
                if "kind" not in _section(document, section):
                    document.replace(f"{section}.kind", kind, origin)


def missing_short_keys(document: Document) -> list[str]:
    """Return the lines of `short_key_errors`."""
    return list(map(str, short_key_errors(document)))


def short_key_errors(document: Document) -> list[UserError]:
    """Return an error for each of the three that a job on the user's own data lacks."""
    tasks = _section(document, _TASKS)
    return [
        UserError(f"is required, for example {short}: {example}", place=document.source, key=short)
        for short, (key, example) in _KEYS.items()
        if tasks.get("kind") == "dataset"
        and not _section(document, key.rpartition(".")[0]).get(key.rpartition(".")[2])
        and not (short == "reward" and tasks.get("rewards"))
    ]


def _section(document: Document, dotted: str) -> dict[str, Any]:
    node: Any = document.tree
    for name in dotted.split("."):
        node = cast(dict[str, Any], node).get(name) if isinstance(node, dict) else None
    return cast(dict[str, Any], node) if isinstance(node, dict) else {}

"""Counts the tokens of a log of text with the model's own tokenizer, if that is on this machine."""

from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from libra.config._reading.origin import Origin
from libra.config.document import Document
from libra.config.unchecked import value_at
from libra.config.validate import validate
from libra.core.errors import UserError
from libra.workloads.formats.detect import read_trace
from libra.workloads.formats.tokens import ESTIMATED
from libra.workloads.formats.trace import ReadOptions
from libra.workloads.turn_table import TurnTableWorkload

_FILE: Final = "tokenizer.json"
_MODEL_KEYS: Final = ("executor.model_path", "model_arch_config.base", "model_arch_config")
_OF_THE_MODEL: Final = Origin("the model's files")


def fill_tokenizer(document: Document) -> list[str]:
    """Name the model's tokenizer if lengths would otherwise be estimated, and say so. Raises UserError."""
    key = "workload.simulated" if value_at(document, "workload.simulated") is not None else "workload"
    if value_at(document, f"{key}.kind") != "turns" or value_at(document, f"{key}.tokenizer") is not None:
        return []
    found = next(_at_hand(document), None) if find_spec("tokenizers") else None
    if found is None:
        return []
    place = tuple(key.split("."))
    config = validate(TurnTableWorkload, value_at(document, key), document, place)
    if not config.tidy:
        return []
    options = ReadOptions(
        config.columns,
        config.limit,
        None,
        config.time_unit,
        tidy=config.tidy,
        details=config.details,
        recorded_usage=config.recorded_usage,
    )
    try:
        trace = read_trace(document.folder_of((*place, "path")) / config.path, "turns", options)
    except UserError:  # Whoever opens the workload says what is wrong with it.
        return []
    if not any(warning.startswith(ESTIMATED) for warning in trace.warnings):
        return []
    document.replace(f"{key}.tokenizer", str(found), _OF_THE_MODEL)
    return [f"note: chose {key}.tokenizer={found}"]


def _at_hand(document: Document) -> Iterator[Path]:
    """Yield the model's tokenizers: in its own folder, or in the hub's cache. Nothing is downloaded."""
    for key in _MODEL_KEYS:
        name = value_at(document, key)
        if not isinstance(name, str) or not name:
            continue
        path = (document.folder_of(tuple(key.split("."))) / name).absolute()
        beside = path.with_name(_FILE) if path.is_file() else path / _FILE
        if beside.is_file():
            yield beside
        yield from _cached(name)


def _cached(name: str) -> list[Path]:
    """name: a hub id, or a name from the catalogue, which is an id without its owner."""
    constants: Any = import_module("huggingface_hub.constants")
    ending = "--" + name.replace("/", "--")
    models = (each for each in Path(constants.HF_HUB_CACHE).glob("models--*") if each.name.endswith(ending))
    return sorted(file for model in models for file in model.glob(f"snapshots/*/{_FILE}") if file.is_file())

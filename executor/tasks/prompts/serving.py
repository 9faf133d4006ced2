"""Config updates that make an exported model stop and render prompts as it did in training."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from executor.tasks.prompts.chat import ChatTokens, declared_end_tokens
from libra.system import atomic

_TOKENIZER_FILES = ("tokenizer.json", "tokenizer_config.json")


def write_own_stop_tokens(folder: Path) -> None:
    """Update a model folder's generation config so that generation stops at the same tokens as in training.

    The stop tokens are derived from the folder's tokenizer. Without a tokenizer, nothing changes.

    Raises UserError or OSError if the model's files cannot be read or written.
    """
    if all((folder / name).is_file() for name in _TOKENIZER_FILES):
        write_stop_tokens(folder, ChatTokens.load(folder).stop_token_ids)


def write_stop_tokens(folder: Path, stop_token_ids: Sequence[int]) -> None:
    """Add tokens to `eos_token_id` in `generation_config.json`, so transformers, vLLM and SGLang stop at them."""
    path = folder / "generation_config.json"
    config = _read(folder / "config.json")
    settings = _read(path) or {
        name: part[name]
        for part in (config.get("text_config") or {}, config)
        for name in ("bos_token_id", "pad_token_id")
        if part.get(name) is not None
    }
    known = declared_end_tokens(folder)
    missing = [token for token in stop_token_ids if token not in known]
    # A wrapper model has two configs, and loaders read only one of them.
    if missing or (config.get("text_config") and not path.is_file()):
        # With this flag set, transformers may revert to the value in config.json.
        settings.pop("_from_model_config", None)
        _write(path, settings | {"eos_token_id": [*known, *missing]})


def write_template_defaults(folder: Path, options: Mapping[str, Any]) -> None:
    """Write default values for template variables (`options`) into a model folder's chat templates.

    A caller of the template can still override the values.
    """
    if not options:
        return
    defaults = "".join(
        f"{{% if {name} is not defined %}}{{% set {name} = {value!r} %}}{{% endif +%}}"
        for name, value in options.items()
    )
    for path in (*folder.glob("chat_template.jinja"), *folder.glob("additional_chat_templates/*.jinja")):
        atomic.write_file(path, defaults + path.read_text(encoding="utf-8"))
    for path in (folder / "tokenizer_config.json", folder / "chat_template.json"):
        if templates := (settings := _read(path)).get("chat_template"):
            _write(path, settings | {"chat_template": _prefixed(templates, defaults)})


def serving_notes(stop: Sequence[str]) -> list[str]:
    """Return a reminder to pass the stop strings used in training when serving, or [] if there are none.

    The exported model cannot store stop strings, because `stop_strings` in its config would make a plain
    `generate` call in transformers fail.
    """
    return (
        [f"in training, turns also ended at {json.dumps(list(stop))}; pass these as `stop`"] if stop else []
    )


def _prefixed(templates: Any, prefix: str) -> Any:
    if isinstance(templates, str):
        return prefix + templates
    return [each | {"template": prefix + each["template"]} for each in templates]


def _read(path: Path) -> dict[str, Any]:
    return json.loads(path.read_bytes()) if path.is_file() else {}


def _write(path: Path, settings: Mapping[str, Any]) -> None:
    atomic.write_file(path, json.dumps(settings, indent=2) + "\n")

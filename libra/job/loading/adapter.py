"""Support for starting training from a saved peft adapter, as a LoRA job on its base model."""

import json
import math
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, cast

from libra.config.model_files import read_header
from libra.config.reading.tree import Document
from libra.config.unchecked import origin_at, value_at
from libra.core.errors import Key, UserError
from libra.cost.layers import MAX_RANK, LoraConfig
from libra.cost.model_config import is_hub_id
from libra.job.choices import fill

ADAPTER_CONFIG: Final = "adapter_config.json"
ADAPTER_WEIGHTS: Final = "adapter_model.safetensors"
MERGE: Final = "merge it with peft's merge_and_unload(), and name the merged model"
_MODEL: Final = "executor.model_path"
_MATRIX: Final = re.compile(r".*\.\d+\.(?:.*\.)?(\w+)\.lora_([AB])\.weight")
_PLAIN: Final = {"peft_type": "LORA", "bias": "none"}
_PLAIN_LORA_COMPATIBLE: Final = (
    *("auto_mapping", "ensure_weight_tying", "eva_config", "exclude_modules", "fan_in_fan_out", "inference_mode"),
    *("init_lora_weights", "layers_pattern", "layers_to_transform", "runtime_config", "target_modules", "use_rslora"),
)  # fmt: skip
"""The adapter settings that are compatible with plain LoRA. Any other flag or list that is set counts as a
LoRA variant, which also catches those of future peft releases.
"""
_SAME_BASE: Final = (None, True, False, "gaussian", "eva", "orthogonal")
"""The values of `init_lora_weights` that leave the base model's weights unchanged."""


@dataclass(frozen=True, slots=True)
class StoredAdapter:
    """The metadata of a LoRA adapter saved on disk.

    Attributes:
        base: The base model's hub id or folder, or "".
        shapes: The shape of each matrix, by name.
    """

    lora: LoraConfig
    base: str
    shapes: dict[str, tuple[int, ...]]


def read_adapter(folder: Path) -> StoredAdapter:
    """Read the metadata of the adapter in `folder`.

    Raises:
        UserError: If it is unreadable or not plain LoRA, the only kind that vLLM serves.
    """
    path, file = folder / ADAPTER_CONFIG, folder / ADAPTER_WEIGHTS
    try:
        settings: Any = json.loads(path.read_bytes())
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", error)
        raise UserError(f"{path}: cannot be read ({why}); name a folder that peft saved") from None
    if not isinstance(settings, dict):
        raise UserError(f"{path}: must be a mapping; name a folder that peft saved")
    settings = cast(dict[str, Any], settings)
    _check_method(settings, path)
    rank, alpha = settings.get("r"), settings.get("lora_alpha")
    if type(rank) is not int or not 1 <= rank <= MAX_RANK:
        raise UserError(f"{path}: r is {rank!r:.20}, not a whole number from 1 to {MAX_RANK}; {MERGE}")
    if not (isinstance(alpha, int | float) and 0 < alpha < math.inf):
        raise UserError(
            f"{path}: lora_alpha is {alpha!r:.20}; give the positive number that it was trained with"
        )
    if not file.is_file():
        raise UserError(f"{folder}: has no {ADAPTER_WEIGHTS}; save the adapter again with peft's defaults")
    shapes = {name: shape for name, (_, shape) in read_header(file).items()}
    alpha = float(alpha) * (math.sqrt(rank) if settings.get("use_rslora") else 1)
    lora = LoraConfig(rank, alpha, _targets(shapes, rank, file), str(folder))
    base, revision = str(settings.get("base_model_name_or_path") or ""), settings.get("revision")
    if not Path(base).is_dir():  # The path may point into another machine's Hugging Face cache.
        base, revision = hub_snapshot(base) or (base, revision)
    return StoredAdapter(lora, f"{base}@{revision}" if revision and is_hub_id(base, folder) else base, shapes)


def _check_method(settings: dict[str, Any], path: Path) -> None:
    for key, value in ({"peft_type": None} | settings).items():
        if key == "init_lora_weights" and value not in _SAME_BASE:
            raise UserError(
                f"{path}: {key} is {value!r:.40}, so the adapter needs a changed base model; {MERGE}"
            )
        is_changed = key in _PLAIN and value != _PLAIN[key]
        is_variant = (
            key not in _PLAIN_LORA_COMPATIBLE
            and isinstance(value, bool | list | dict)
            and bool(cast(Any, value))
        )
        if is_changed or is_variant:
            raise UserError(
                f"{path}: {key} is {json.dumps(value)[:60]}, and vLLM serves only plain LoRA adapters; {MERGE}"
            )


def _targets(shapes: dict[str, tuple[int, ...]], rank: int, file: Path) -> tuple[str, ...]:
    """Return the names of the adapted layers, raising UserError unless each has A and B matrices of this rank."""
    if not shapes:
        raise UserError(f"{file}: holds no weights; save the adapter again, with all of them gathered")
    names: list[str] = []
    for name, shape in shapes.items():
        if not (match := _MATRIX.fullmatch(name)):
            raise UserError(f"{file}: {name[:120]} is no LoRA matrix of a decoder layer; {MERGE}")
        if len(shape) != 2 or shape[match[2] == "B"] != rank:
            raise UserError(
                f"{file}: {name} has shape {shape}, but {ADAPTER_CONFIG} has r: {rank}; use the files of one adapter"
            )
        if missing := {f"{name[: match.start(2)]}{each}.weight" for each in "AB"} - shapes.keys():
            raise UserError(f"{file}: lacks {min(missing)}; save the adapter again")
        names.append(match[1])
    return tuple(names)


def hub_snapshot(folder: str) -> tuple[str, str] | None:
    """Parse the hub id and commit from a Hugging Face cache path, or return None for any other path."""
    match = re.search(r"/models--([^/]+)/snapshots/([0-9a-f]{40})/?$", folder)
    return match and (match[1].replace("--", "/"), match[2])


def matrix_key(name: str) -> str:
    """Return a weight's name without the prefixes that peft and multimodal wrappers add."""
    return ".".join(part for part in name.split(".") if part not in ("base_model", "model", "language_model"))


def base_model(name: str, folder: Path) -> str:
    """Return the base model if `name` is an adapter, or else `name`. Paths are relative to `folder`."""
    path = (folder / name).resolve()
    if not (path / ADAPTER_CONFIG).is_file() or (path / "config.json").is_file():
        return name
    base = read_adapter(path).base
    if is_hub_id(base, folder) or (base and (folder / base / "config.json").is_file()):
        return base
    raise UserError(
        f"{path / ADAPTER_CONFIG}: the adapter's base_model_name_or_path, {base!r:.200}, is neither a model's "
        "folder nor a hub id",
        fix=("name the base as the model, and set ", Key("trainer.lora.adapter_path"), f": {path}"),
    )


def follow_adapter(document: Document) -> None:
    """If the job starts from a saved adapter, set its base model and `trainer.lora` from it, in place.

    Raises:
        UserError: If the adapter is invalid or conflicts with the config.
    """
    name, folder = value_at(document, _MODEL), document.folder_of(("executor", "model_path"))
    path_key = "trainer.lora.adapter_path"
    given, origin = value_at(document, path_key), origin_at(document, path_key)
    if not isinstance(given, str | None):
        return
    path = given and (document.folder_of(tuple(path_key.split("."))) / given).resolve()
    if name and isinstance(name, str) and ((own := (folder / name).resolve()) / ADAPTER_CONFIG).is_file():
        base, origin = base_model(name, folder), origin_at(document, _MODEL)
        if path and path != own and base != name:
            raise UserError(
                f"{name} is an adapter, and {path_key} names another; give one", place=origin, key=_MODEL
            )
        if not path and document.section(("trainer",)).tree.get("lora", {}) is None:
            raise UserError(
                f"{name} has an adapter, so trainer.lora cannot be null; remove it, or {MERGE}",
                place=origin,
                key=_MODEL,
            )
        document.replace(_MODEL, base, origin)
        path = path or own
    if path:
        lora = read_adapter(path).lora
        document.replace(path_key, str(path), origin)
        settings = {"rank": lora.rank, "alpha": lora.alpha, "target_modules": list(lora.target_modules)}
        fill(document, {f"trainer.lora.{name}": value for name, value in settings.items()}, origin)

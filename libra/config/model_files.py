"""Reads a model's files without torch: its `config.json`, safetensors headers, and an EAGLE-3 draft model."""

import json
import re
import zipfile
from collections.abc import Generator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from libra.core.errors import UserError
from libra.cost.hardware import Model, catalogue_name_of_hub_id, config_keys
from libra.cost.model_config import ModelConfig, is_hub_id, is_model_path
from libra.system.hub_retries import retried
from libra.system.outputs import cache_folder
from libra.system.tables.names import items_of

_first_cache: ContextVar[Path | None] = ContextVar("first_cache", default=None)

_TOKENIZER: Final = "tokenizer.json"
_REQUIRED_WEIGHTS: Final = ("self_attn.", "mlp.")
"""The weight name fragments that every draft model must have.

vLLM leaves missing weights uninitialized.
"""
_REDOWNLOAD_HINT: Final = "copy or download the draft again"

_MAX_HEADER_BYTES: Final = 100_000_000
"""The maximum header size that the safetensors format allows."""


@contextmanager
def looking_first_in(cache: Path | None) -> Generator[None, None, None]:
    """Within this context, search `cache` for hub models before the user's default cache."""
    token = _first_cache.set(cache)
    try:
        yield
    finally:
        _first_cache.reset(token)


def cached_snapshot(repo_id: str, revision: str | None) -> Path | None:
    """Return the folder of a hub model whose `config.json` is cached, without any network request."""
    import huggingface_hub as hub

    for cache in dict.fromkeys((_first_cache.get(), None)):
        path = hub.try_to_load_from_cache(repo_id, "config.json", cache_dir=cache, revision=revision)
        if isinstance(path, str):
            return Path(path).parent
    return None


def model_folder(name: str, base: Path) -> Path | None:
    """Return a model's local folder, or None for a hub model that is uncached or in Libra's model catalogue."""
    if not is_hub_id(name, base):
        return (base / name).resolve()
    repo_id, _, revision = name.partition("@")
    with suppress(ValueError):  # The hub's client rejects some names.
        return None if catalogue_name_of_hub_id(name) else cached_snapshot(repo_id, revision or None)
    return None


def tokenizer_file(name: str, base: Path) -> Path | None:
    """Return a model's `tokenizer.json`, downloading it for a hub model, or None if it cannot be had."""
    if not is_hub_id(name, base):
        return file if (file := base / name / _TOKENIZER).is_file() else None
    repo_id, _, revision = name.partition("@")
    with suppress(ValueError):  # The hub's client rejects some names.
        if (snapshot := cached_snapshot(repo_id, revision or None)) and (snapshot / _TOKENIZER).is_file():
            return snapshot / _TOKENIZER
    return _downloaded_tokenizer(repo_id, revision or None)


@lru_cache
def _downloaded_tokenizer(repo_id: str, revision: str | None) -> Path | None:
    import huggingface_hub as hub

    with suppress(Exception):  # The hub client's errors have no common base class.
        # In the hub's own cache, this file would mark an incomplete snapshot as complete.
        folder = cache_folder("tokenizers")
        path = hub.try_to_load_from_cache(repo_id, _TOKENIZER, cache_dir=folder, revision=revision)
        if not isinstance(path, str):
            download: Any = hub.hf_hub_download  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]
            path = str(retried(lambda: download(repo_id, _TOKENIZER, cache_dir=folder, revision=revision)))
        return Path(path)
    return None


def locate_model(given: str | Mapping[str, Any], folder: Path) -> str | dict[str, Any]:
    """Resolve a model reference to a catalogue name, an absolute path or its `config.json` contents.

    A stored run can use any of these without network access.

    Args:
        folder: The directory of the config file that contains the reference.

    Raises:
        UserError: If the model's config cannot be found or read.
    """
    if isinstance(given, str):
        if not is_hub_id(given, folder):
            return str((folder / given).resolve()) if is_model_path(given) else given
        return catalogue_name_of_hub_id(given) or locate_model({"base": given}, folder)
    base = given.get("base")
    if isinstance(base, str):
        is_remote = is_hub_id(base, folder) and not catalogue_name_of_hub_id(base)
        given = {**given, "base": _download(base, folder) if is_remote else locate_model(base, folder)}
    # Records are strict JSON, which has no Infinity. No infinite value affects a cost.
    keys = config_keys(given)
    return {key: value for key, value in keys.items() if "Infinity" not in json.dumps(value, default=str)}


def _download(hub_id: str, folder: Path) -> dict[str, Any]:
    """Return the contents of a hub model's `config.json`, from the local cache if possible."""
    import huggingface_hub as hub

    repo, _, revision = hub_id.partition("@")
    try:
        if snapshot := cached_snapshot(repo, revision or None):
            path = snapshot / "config.json"
        else:
            path = retried(lambda: hub.hf_hub_download(repo, "config.json", revision=revision or None))  # pyright: ignore[reportUnknownMemberType]
    except Exception as error:  # The hub client's errors have no common base class.
        raise UserError(
            f"{hub_id} is not in the cost catalogue, there is no such file or folder in {folder}, and the hub gave "
            f"no config.json for it ({type(error).__name__}); check the name, HF_TOKEN and the network; "
            "download an adapter, and name its folder; or, only to simulate it, give the path of its config.json"
        ) from None
    return ModelConfig.read(Path(path), quantized=True).fields | {"name": hub_id}


def draft_problem(draft: Path, model: Model, max_model_len: int) -> str:
    """Return why vLLM cannot use the folder as a draft model for `model` and how to fix it, or ""."""
    if not (draft / "config.json").is_file():
        fix = "correct the path, or fetch a draft with `hf download ID --local-dir FOLDER`"
        return f"{draft} has no config.json; {fix}"
    try:
        config = ModelConfig.read(draft, quantized=True)
        problem = _mismatch(config, model, max_model_len) or _incomplete(draft, config)
    except UserError as error:
        return str(error)
    return f"{draft} {problem}" if problem else ""


def _mismatch(config: ModelConfig, model: Model, max_model_len: int) -> str:
    given = config.fields
    # The speculators and SpecForge formats each nest some of the keys.
    fields: dict[str, Any] = (
        given | config.section("transformer_layer_config").fields | config.section("eagle_config").fields
    )
    kind = f"{given.get('architectures')} {given.get('speculators_model_type')}".lower()
    if "eagle3" not in kind and "draft_vocab_size" not in fields:
        return "is not an EAGLE-3 draft; name one that was trained for this model"
    found = {
        "hidden size": (fields.get("target_hidden_size") or fields.get("hidden_size"), model.hidden),
        "vocabulary": (fields.get("vocab_size"), model.vocabulary),
    }
    for name, (own, wanted) in found.items():
        if own != wanted:
            return f"is for a {name} of {own!r}, but the model's is {wanted}; name a draft of this model"
    for layer in items_of(fields.get("eagle_aux_hidden_state_layer_ids")):
        if isinstance(layer, int) and layer > model.num_layers:
            return f"reads layer {layer}, but the model has {model.num_layers}; name a draft of this model"
    if (
        isinstance(max_positions := fields.get("max_position_embeddings"), int)
        and max_positions < max_model_len
    ):
        return (
            f"drafts only up to {max_positions:,} tokens, but max_model_len is {max_model_len:,}; lower that, "
            "or raise "
            "max_position_embeddings in the draft's config.json"
        )
    return ""


def _incomplete(draft: Path, config: ModelConfig) -> str:
    files = _weights(draft, "safetensors") or _weights(draft, "bin")
    if not files:
        return f"has no weights; {_REDOWNLOAD_HINT}"
    if (shard := re.search(r"-of-(\d+)\.", files[0].name)) and len(files) < int(shard[1]):
        return f"has only {len(files)} of its {int(shard[1])} weight files; {_REDOWNLOAD_HINT}"
    names = "".join(map(_tensor_names, files))
    options = config.section("eagle_config").fields
    parts = (*_REQUIRED_WEIGHTS, "fc.") if options.get("use_aux_hidden_state", True) else _REQUIRED_WEIGHTS
    missing = next((part for part in parts if part not in names), "")
    return f"lacks the weights of {missing[:-1]}; {_REDOWNLOAD_HINT}" if missing else ""


def _weights(draft: Path, suffix: str) -> list[Path]:
    """Return the weight files that vLLM would load, skipping trainer state and macOS's hidden files."""
    skipped = (".", "training_args.", "optimizer.", "scheduler.")
    return sorted(each for each in draft.glob(f"*.{suffix}") if not each.name.startswith(skipped))


def _tensor_names(file: Path) -> str:
    """Return a string that contains every tensor name in a weight file.

    Raises UserError if the file is incomplete.
    """
    if file.suffix == ".safetensors":
        return " ".join(read_header(file))
    try:
        with zipfile.ZipFile(file) as archive:
            pickles = [name for name in archive.namelist() if name.endswith("data.pkl")]
            return "".join(archive.read(name).decode("latin-1") for name in pickles)
    except (OSError, zipfile.BadZipFile):
        raise UserError(
            f"{file}: is truncated, or was not written by torch.save; {_REDOWNLOAD_HINT}"
        ) from None


def read_header(path: Path) -> dict[str, tuple[str, tuple[int, ...]]]:
    """Return the dtype and shape of each tensor in a safetensors file.

    Raises UserError if the file is missing, malformed or truncated.
    """
    try:
        with path.open("rb") as file:
            length = int.from_bytes(file.read(8), "little")
            if length > _MAX_HEADER_BYTES:
                raise ValueError("no header; a Git LFS pointer?")
            table = json.loads(file.read(length))
        table.pop("__metadata__", None)
        whole = 8 + length + max((entry["data_offsets"][1] for entry in table.values()), default=0)
        tensors = {name: (entry["dtype"], tuple(entry["shape"])) for name, entry in table.items()}
    except FileNotFoundError:
        raise UserError(f"model {path.parent}: {path.name} is missing; use a complete model") from None
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise UserError(f"{path}: is not a safetensors file ({error}); copy it again") from error
    if (size := path.stat().st_size) < whole:
        raise UserError(f"{path}: is truncated at {size:,} of {whole:,} bytes; copy or download it again")
    return tensors

"""Resolves `model_arch_config` from the model catalogue, a local file or the Hugging Face Hub."""

import json
from collections.abc import Generator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from libra.core.errors import UserError
from libra.cost.hardware import catalogue_name_of_hub_id, config_keys
from libra.cost.model_config import ModelConfig, is_hub_id, is_model_path
from libra.system.hub_retries import retried

_first_cache: ContextVar[Path | None] = ContextVar("first_cache", default=None)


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
    """Return a model's folder. For a hub id, that is its cached snapshot, unless the catalogue has the model."""
    if not is_hub_id(name, base):
        return (base / name).resolve()
    repo_id, _, revision = name.partition("@")
    with suppress(ValueError):  # The hub's client rejects some names.
        return None if catalogue_name_of_hub_id(name) else cached_snapshot(repo_id, revision or None)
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
    path = None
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

"""Validates a run's initial LoRA adapter, and prepares a base model folder without adapter files."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from executor.startup.model_source import TOKENIZER_FILES, ModelSource
from executor.tasks.prompts.chat import ChatTokens
from executor.trainer.models.any_family import weights_digest
from executor.trainer.models.shape import (
    TOKENIZER_PREFIXES,
    ModelShape,
    check_vocabulary,
    checked_headers,
    refuse_adapter,
)
from libra.config.model_files import cached_snapshot
from libra.core.errors import UserError
from libra.cost.layers import LoraConfig, target_names
from libra.cost.model_config import is_hub_id
from libra.job.loading.adapter import ADAPTER_CONFIG, ADAPTER_WEIGHTS, MERGE, matrix_key, read_adapter


def check_adapter(lora: LoraConfig | None, source: ModelSource, shape: ModelShape) -> None:
    """Raise `UserError` if the initial LoRA adapter does not match the config or the base model.

    If no adapter is configured, the model folder must not contain one. Tensor shapes are checked only against
    locally available weights. The trainer checks all of them before any engine starts.
    """
    if not (lora and lora.adapter_path):
        refuse_adapter(source.folder)
        return
    folder, model = Path(lora.adapter_path), source.repo_id or str(source.folder)
    stored = read_adapter(folder)
    known = target_names(layer for layer, _ in shape.modelled.kinds)
    for key in ("rank", "alpha"):
        if (given := getattr(lora, key)) != (own := getattr(stored.lora, key)):
            raise UserError(
                f"{given:g}, but the adapter in {folder} has {own:g}; leave it out", key=f"trainer.lora.{key}"
            )
    for name in stored.lora.target_modules:
        if name not in known and not shape.modelled.caveat:
            raise UserError(f"{folder}: adapts {name}, which vLLM cannot adapt in {model}; {MERGE}")
        if name not in (lora.target_modules or known):
            raise UserError(
                f"lacks {name}, which the adapter in {folder} has; add it", key="trainer.lora.target_modules"
            )
    if _is_different_base(stored.base, source):
        raise UserError(
            f"{folder}: is an adapter for {stored.base}, not for {model}; name that model, or correct "
            f"base_model_name_or_path in {ADAPTER_CONFIG} if the two are the same"
        )
    check_vocabulary(folder, shape)
    if _has_weights(source.folder):
        _check_shapes(stored.shapes, folder, source.folder, shape.num_layers)


def _has_weights(folder: Path) -> bool:
    return any(folder.glob("model*.safetensors")) and not ModelSource(folder, folder.name).needs_download


def _is_different_base(base: str, source: ModelSource) -> bool:
    """Return whether the adapter's base model is known to differ from `source`, by weights or Hub id."""
    repo_id, _, revision = base.partition("@")
    on_hub = is_hub_id(base, Path())
    if not base or repo_id.lower() == source.repo_id.lower():
        return False
    named = cached_snapshot(repo_id, revision or None) if on_hub else Path(base)
    if named and _has_weights(named) and _has_weights(source.folder):
        return weights_digest(named) != weights_digest(source.folder)
    return on_hub and bool(source.repo_id)


def _check_shapes(shapes: dict[str, tuple[int, ...]], folder: Path, model: Path, num_layers: int) -> None:
    headers = checked_headers(model).values()
    weights = {matrix_key(name): shape for header in headers for name, (_, shape) in header.items()}
    for name, (_, inputs) in shapes.items():
        if name.endswith(".lora_A.weight"):
            layer = matrix_key(name).removesuffix(".lora_A.weight")
            outputs = shapes[name.replace(".lora_A.", ".lora_B.")][0]
            found = weights.get(f"{layer}.weight")
            number = next(int(n) for n in layer.split(".") if n.isdecimal())
            # Some model families store matrices transposed, and transformers renames the matrices of others.
            if found not in ((outputs, inputs), (inputs, outputs)) and (found or number >= num_layers):
                raise UserError(
                    f"{folder}: adapts {layer} of shape {(outputs, inputs)}, but in {model} that layer "
                    f"{f'has {found}' if found else 'does not exist'}; name the model that it was trained on"
                )


def start_folder(model: Path, lora: LoraConfig | None, below: Path) -> Path:
    """Return the base model folder that the trainer and engines load.

    This is `model`, unless the initial LoRA adapter has its own tokenizer or `model` contains adapter files.
    Then a folder of symlinks is built under `below`, with the adapter's tokenizer. It omits adapter files,
    which loaders would apply automatically.
    """
    if not (lora and lora.adapter_path):
        return model
    own = {
        each.name: each
        for each in Path(lora.adapter_path).iterdir()
        if each.name.startswith(TOKENIZER_PREFIXES)
    }
    if not (own or (model / ADAPTER_CONFIG).exists()):
        return model
    left_out = (
        ADAPTER_CONFIG,
        ADAPTER_WEIGHTS,
        *(TOKENIZER_PREFIXES if own.keys() & TOKENIZER_FILES else ()),
    )
    files = {each.name: each for each in model.iterdir() if not each.name.startswith(left_out)} | own
    shutil.rmtree(below, ignore_errors=True)
    # The last path components identify a Hub model and its commit.
    folder = below.joinpath(*model.parts[1:][-3:])
    folder.mkdir(parents=True)
    for name, path in files.items():
        if path.is_file() or name.startswith(TOKENIZER_PREFIXES):
            (folder / name).symlink_to(path.absolute())
    return folder


@contextmanager
def temporary_start_folder(model: Path, lora: LoraConfig | None) -> Iterator[Path]:
    """Yield the initial model's folder, with the LoRA adapter's tokenizer if the adapter has one."""
    with tempfile.TemporaryDirectory(prefix="libra-adapter-") as scratch:
        yield start_folder(model, lora, Path(scratch) / "model")


def start_tokens(model: Path, lora: LoraConfig | None) -> ChatTokens:
    """Load the initial LoRA adapter's tokenizer if it has one, else the model's, or raise `UserError`.

    This does not need a run folder.
    """
    with temporary_start_folder(model, lora) as folder:
        return ChatTokens.load(folder)

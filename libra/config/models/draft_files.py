"""Checks that an EAGLE-3 draft model's files are complete and match the target model."""

import re
import zipfile
from pathlib import Path
from typing import Any, Final

from libra.config.models.safetensors import read_header
from libra.core.errors import UserError
from libra.cost.hardware import Model
from libra.cost.model_config import ModelConfig
from libra.system.tables.names import items_of

_REQUIRED_WEIGHTS: Final = ("self_attn.", "mlp.")
"""The weight name fragments that every draft model must have.

vLLM leaves missing weights uninitialized.
"""
_REDOWNLOAD_HINT: Final = "copy or download the draft again"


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

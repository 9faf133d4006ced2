"""A checkpoint's `trainer.json`, and the check that a run may resume from it. Does not import torch.

- Format 1 (no `format_version` key) has `version` and `with_optimizer`.
- Format 2 adds `model_path`, the initial model's folder, and stores that model's config and tokenizer in
  `model/` beside this file.
- Format 3 adds `adam_steps`, which earlier formats keep in Megatron's common state.
- Format 4, written only by the FSDP backend, adds `fsdp`: the `lora` settings or null, a digest of the `base`
  model, the compute `dtype` and, if training began from an adapter, its digest as `start`.

Megatron checkpoints also have `base`, a digest of the initial model, unless an earlier release wrote them.
"""

import dataclasses
import json
from pathlib import Path
from typing import Any, Final

from executor.trainer.models.any_family import weights_digest
from executor.trainer.models.shape import base_digest, check_base
from libra.config.executor.trainer import TrainerConfig
from libra.core.errors import ANOTHER_OUT, Key, UserError
from libra.job.loading.adapter import ADAPTER_WEIGHTS

_FORMAT_VERSION: Final = 3
"""The format version of Megatron checkpoints."""
_FSDP_FORMAT: Final = 4
MODEL_FILES: Final = "model"
_METADATA_FILE: Final = "trainer.json"


def write_facts(
    folder: Path,
    version: int,
    with_optimizer: bool,
    model_path: str,
    adam_steps: int,
    fsdp: dict[str, Any] | None = None,
    base: str = "",
) -> None:
    """Write the metadata file `trainer.json` into a checkpoint folder.

    Args:
        fsdp: The FSDP backend's metadata, from `fsdp_facts`.
        base: The initial model's digest, from `base_digest`.
    """
    facts = {
        "version": version,
        "with_optimizer": with_optimizer,
        "model_path": model_path,
        "adam_steps": adam_steps,
    }
    facts |= {"format_version": _FSDP_FORMAT, "fsdp": fsdp} if fsdp else {}
    facts |= {"base": base} if base else {}
    (folder / _METADATA_FILE).write_text(
        json.dumps({"format_version": _FORMAT_VERSION, **facts}) + "\n", encoding="utf-8"
    )


def read_facts(folder: str | Path) -> dict[str, Any]:
    """Read a checkpoint's `trainer.json`, raising UserError if it is corrupt or its format too new."""
    path = Path(folder) / _METADATA_FILE
    try:
        facts = json.loads(path.read_bytes())
        if (found := facts.get("format_version", 1)) > _FSDP_FORMAT:
            raise UserError(
                f"{path}: has format {found}, and this Libra reads up to {_FSDP_FORMAT}; upgrade Libra"
            )
        missing = {"version", "with_optimizer"} - facts.keys()
        if found == _FSDP_FORMAT:
            missing |= ({"adam_steps"} - facts.keys()) | (
                {"lora", "base", "dtype"} - facts.get("fsdp", {}).keys()
            )
        if missing:
            raise ValueError(f"{min(missing)} is missing")
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise UserError(f"{path}: cannot be read ({error}); name a folder that the trainer saved") from error
    return facts


def fsdp_facts(config: TrainerConfig, model_path: str | Path) -> dict[str, Any]:
    """Return the metadata stored with an FSDP checkpoint: LoRA settings, dtype and weight digests.

    The values have the types that they would have after a round trip through JSON.
    """
    lora = config.lora and dataclasses.asdict(config.lora) | {
        "target_modules": list(config.lora.target_modules)
    }
    facts = {"lora": lora, "base": weights_digest(Path(model_path)), "dtype": config.dtype}
    if lora:
        del lora["dropout"]  # Dropout does not affect the stored state.
    start = lora and lora.pop("adapter_path")
    return facts | ({"start": weights_digest(Path(str(start)), ADAPTER_WEIGHTS)} if start else {})


def check_resumable(folder: Path, config: TrainerConfig, model_path: str | Path, trains: bool = True) -> None:
    """Raise UserError if the checkpoint has a different backend, LoRA config or base model.

    Args:
        trains: Whether training will continue. If so, the LoRA adapter that the run started from must also
            match, because it is the reference policy.
    """
    stored, fix = read_facts(folder).get("fsdp"), ("or ", ANOTHER_OUT)
    if bool(stored) != config.fsdp:
        backend, settings = ("FSDP", "true") if stored else ("Megatron", "false and trainer.lora: null")
        raise UserError(
            f"{folder}: was written by the {backend} backend",
            fix=("set ", Key("trainer.fsdp"), f": {settings} to resume, ", fix),
        )
    if not stored:
        check_base(folder, read_facts(folder).get("base"), base_digest(Path(model_path)), model_path)
        return
    wanted = fsdp_facts(config, model_path)
    if stored["lora"] != wanted["lora"]:
        raise UserError(
            (
                f"{folder}: was trained with ",
                Key("trainer.lora"),
                f": {json.dumps(stored['lora'])}, which is now {json.dumps(wanted['lora'])}; restore that "
                "value to resume, ",
                fix,
            )
        )
    check_base(folder, stored["base"], wanted["base"], model_path)
    if trains and stored.get("start") != wanted.get("start"):
        now = (config.lora and config.lora.adapter_path) or "a new one"
        raise UserError(
            (f"{folder}: started from another adapter than {now}; restore that adapter to resume, ", fix)
        )

"""Checks that a trainer checkpoint is compatible with the run resuming it. Does not import torch."""

import dataclasses
import json
from pathlib import Path
from typing import Any

from executor.trainer.checkpoint_facts import read_facts
from executor.trainer.models.any_family import weights_digest
from executor.trainer.models.base_model import base_digest, check_base
from libra.config.executor.trainer import TrainerConfig
from libra.core.error_parts import ANOTHER_OUT, Key
from libra.core.errors import UserError
from libra.job.loading.adapter import ADAPTER_WEIGHTS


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
            f"{folder}: started from another adapter than {now}; restore that adapter to resume, {fix}"
        )

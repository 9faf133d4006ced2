"""`trainer.json`, which says what a trainer checkpoint holds. Loads no torch.

Format 1 (no `format_version` key) has `version` and `with_optimizer`. Format 2 adds `model_path`, the folder that
training started from, and keeps that model's config and tokenizer in `model/` beside this file. Format 3 adds
`adam_steps`, which earlier formats keep in Megatron's `common.pt`. Format 4, which only the FSDP backend writes, adds
`fsdp`: the `lora` settings or null, a digest of the `base` model, and the passes' `dtype`. After a start from an
adapter it also has `start`, a digest of that adapter. Megatron's checkpoints have `base`, a digest of the start
model, unless an earlier release wrote them.
"""

import dataclasses
import json
from pathlib import Path
from typing import Any, Final

from executor.trainer._models.any_family import weights_digest
from executor.trainer._models.base_model import base_digest, check_base
from executor.trainer.spec import TrainerConfig
from libra.config.job._adapter import ADAPTER_WEIGHTS
from libra.core._parts import ANOTHER_OUT, Key
from libra.core.errors import UserError

FORMAT_VERSION: Final = 3
"""The format of Megatron's checkpoints."""
_FSDP_FORMAT: Final = 4
MODEL_FILES: Final = "model"
_FACTS: Final = "trainer.json"


def write_facts(
    folder: Path,
    version: int,
    with_optimizer: bool,
    model_path: str,
    adam_steps: int,
    fsdp: dict[str, Any] | None = None,
    base: str = "",
) -> None:
    """Write the file into a checkpoint's folder. fsdp: see `_fsdp_facts`. base: see `base_digest`."""
    facts = {
        "version": version,
        "with_optimizer": with_optimizer,
        "model_path": model_path,
        "adam_steps": adam_steps,
    }
    facts |= {"format_version": _FSDP_FORMAT, "fsdp": fsdp} if fsdp else {}
    facts |= {"base": base} if base else {}
    (folder / _FACTS).write_text(
        json.dumps({"format_version": FORMAT_VERSION, **facts}) + "\n", encoding="utf-8"
    )


def read_facts(folder: str | Path) -> dict[str, Any]:
    """The file's content. Raises UserError if it is damaged or of a newer format."""
    path = Path(folder) / _FACTS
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


def _fsdp_facts(config: TrainerConfig, model_path: str | Path) -> dict[str, Any]:
    """Return what a checkpoint of the FSDP backend is tied to, as JSON stores it."""
    lora = config.lora and dataclasses.asdict(config.lora) | {
        "target_modules": list(config.lora.target_modules)
    }
    facts = {"lora": lora, "base": weights_digest(Path(model_path)), "dtype": config.dtype}
    if lora:
        del lora["dropout"]  # The stored state is the same with any.
    start = lora and lora.pop("adapter_path")
    return facts | ({"start": weights_digest(Path(str(start)), ADAPTER_WEIGHTS)} if start else {})


def _check_resumable(
    folder: Path, config: TrainerConfig, model_path: str | Path, trains: bool = True
) -> None:
    """Raise UserError if the checkpoint is of another backend, adapter or base model.

    trains: training goes on from it, so the adapter that it started from is needed too, as the reference.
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
    wanted = _fsdp_facts(config, model_path)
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

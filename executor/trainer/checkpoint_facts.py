"""Reading and writing a checkpoint's metadata file, `trainer.json`. Does not import torch.

- Format 1 (no `format_version` key) has `version` and `with_optimizer`.
- Format 2 adds `model_path`, the initial model's folder, and stores that model's config and tokenizer in
  `model/` beside this file.
- Format 3 adds `adam_steps`, which earlier formats keep in Megatron's `common.pt`.
- Format 4, written only by the FSDP backend, adds `fsdp`: the `lora` settings or null, a digest of the `base`
  model, the compute `dtype` and, if training began from an adapter, its digest as `start`.

Megatron checkpoints also have `base`, a digest of the initial model, unless an earlier release wrote them.
"""

import json
from pathlib import Path
from typing import Any, Final

from libra.core.errors import UserError

FORMAT_VERSION: Final = 3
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
        json.dumps({"format_version": FORMAT_VERSION, **facts}) + "\n", encoding="utf-8"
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

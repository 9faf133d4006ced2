"""Detection of missing kernel packages, without which transformers falls back to plain PyTorch.

Package names come from transformers' source for the model, so no list of families is needed. Importing this
module does not import torch.
"""

import importlib
import re
from pathlib import Path
from typing import Any, Final

from libra.cost import families
from libra.cost.model_config import ModelConfig

SLOW_PATH: Final = "transformers takes a much slower path"
_FALLBACK: Final = re.compile(r'_with_fallback\(\s*"\w+",\s*"(\w+)"')
_DISTRIBUTIONS: Final = {"fla": "flash-linear-attention"}


def missing_kernels(folder: str | Path) -> tuple[str, ...]:
    """Return a warning that lists the model's optional kernel packages that cannot be imported, if any."""
    auto: Any = importlib.import_module("transformers.models.auto.configuration_auto")
    config, models = ModelConfig.read(Path(folder)), Path(auto.__file__).parents[1]
    types = {str(each.fields.get("model_type")) for each in (config, families.text_part(config))}
    sources = [
        path
        for each in types
        for path in (models / auto.model_type_to_module_name(each)).glob("modeling_*.py")
    ]
    wanted: set[str] = {
        package for path in sources for package in _FALLBACK.findall(path.read_text(encoding="utf-8"))
    }
    missing = sorted(
        _DISTRIBUTIONS.get(each, each.replace("_", "-")) for each in wanted if not _is_importable(each)
    )
    return (f"{SLOW_PATH} for this model until you run pip install {' '.join(missing)}",) if missing else ()


def _is_importable(package: str) -> bool:
    try:
        importlib.import_module(package)
    except Exception:
        # A build for another torch version can raise anything, and transformers always falls back.
        return False
    return True

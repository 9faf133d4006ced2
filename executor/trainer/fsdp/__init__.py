"""The FSDP2 trainer backend for any transformers model, with optional LoRA.

Importing it raises `UserError` if transformers is too old. The Megatron backend still supports such
versions.
"""

import re
from importlib.metadata import version
from typing import Final

from libra.core.errors import UserError

_OLDEST_TRANSFORMERS: Final = "5.17"
"""The oldest transformers release on which this backend's tests have passed."""


def _release(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", text)[:2]]


if _release(version("transformers")) < _release(_OLDEST_TRANSFORMERS):
    raise UserError(
        f"trainer.fsdp: needs transformers {_OLDEST_TRANSFORMERS} or later, but the trainer's Python has "
        f"{version('transformers')}; pip install 'transformers>={_OLDEST_TRANSFORMERS}'"
    )

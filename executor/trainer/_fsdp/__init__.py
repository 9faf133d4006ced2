"""The second trainer backend: any model of transformers, sharded by FSDP2, with or without a LoRA adapter.

Importing it raises UserError if transformers is too old. Megatron's backend still works with older ones.
"""

import re
from importlib.metadata import version
from typing import Final

from libra.core.errors import UserError

_OLDEST_TRANSFORMERS: Final = "5.17"
"""The oldest release that the backend's tests have passed with."""


def _release(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", text)[:2]]


if _release(version("transformers")) < _release(_OLDEST_TRANSFORMERS):
    raise UserError(
        f"trainer.fsdp: needs transformers {_OLDEST_TRANSFORMERS} or later, but the trainer's Python has "
        f"{version('transformers')}; pip install 'transformers>={_OLDEST_TRANSFORMERS}'"
    )
